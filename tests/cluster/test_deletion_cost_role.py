"""The component deletion-cost grants what writing a cost needs, and the base Role does not."""

from acceptance_world import overlay_for
from support.eventually import eventually


def test_the_controller_may_annotate_pods_only_with_the_component(cluster, namespace, tmp_path):
    def may_patch_pods():
        attributes = {"namespace": namespace, "resource": "pods", "verb": "patch"}
        review = {"spec": {"resourceAttributes": attributes}}
        return account.post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", review)["status"]["allowed"]

    cluster.kubectl("apply", "-k", str(overlay_for(tmp_path / "base", namespace, "")))
    account = cluster.api_for(namespace, "trimtab")
    assert not may_patch_pods()
    components = "components: [../../components/deletion-cost]"
    cluster.kubectl("apply", "-k", str(overlay_for(tmp_path / "component", namespace, components)))
    eventually(may_patch_pods)
