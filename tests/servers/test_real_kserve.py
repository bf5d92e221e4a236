"""Real MLServers with different models, called by Triton's client."""

import grpc
import pytest
import requests
from support.eventually import PATIENCE_SECONDS
from support.python_servers import REPLICAS, grpc_url, run_clients
from support.replicated import ONE_SLOT_AND_KEY, SETUPS, client_urls, headers_of, key_of

SERVER = "mlserver"
MODEL_OF_EACH_CLIENT = ("detect", "classify", "embed", "shared", "shared", "embed")


@pytest.mark.parametrize("setup", SETUPS)
def test_each_request_reaches_a_replica_that_has_its_model(replicas, setup, tmp_path):
    with client_urls(setup, replicas, tmp_path) as urls:
        targets = [f"{url}#{model}" for url, model in zip(urls, MODEL_OF_EACH_CLIENT, strict=True)]
        assert run_clients(SERVER, "kserve_infer", targets, tmp_path, key_of(setup)) == set(REPLICAS)


def test_an_applications_key_cannot_unload_a_model_over_http(replicas, tmp_path):
    with client_urls(ONE_SLOT_AND_KEY, replicas, tmp_path) as urls:
        unload = f"{urls[0]}/v2/repository/models/spare-http/unload"
        assert requests.post(unload, headers=headers_of(ONE_SLOT_AND_KEY), timeout=PATIENCE_SECONDS).status_code == 403
    assert requests.get(f"{replicas[2]}/v2/models/spare-http/ready", timeout=PATIENCE_SECONDS).ok


def test_an_applications_key_cannot_unload_a_model_over_grpc(replicas, replicas_folder, tmp_path):
    options = {"metadata": [("authorization", f"Bearer {key_of(ONE_SLOT_AND_KEY)}")], "timeout": PATIENCE_SECONDS}
    unload_request = b"\x12\x0aspare-grpc"  # field 2, model_name
    with (
        client_urls(ONE_SLOT_AND_KEY, [grpc_url(replicas_folder / "c")], tmp_path) as urls,
        grpc.insecure_channel(urls[0].removeprefix("http://")) as channel,
    ):
        assert b"mlserver" in channel.unary_unary("/inference.GRPCInferenceService/ServerMetadata")(b"", **options)
        for service in ("GRPCInferenceService", "model_repository.ModelRepositoryService"):
            with pytest.raises(grpc.RpcError) as refusal:
                channel.unary_unary(f"/inference.{service}/RepositoryModelUnload")(unload_request, **options)
            assert refusal.value.code() == grpc.StatusCode.PERMISSION_DENIED
    assert requests.get(f"{replicas[2]}/v2/models/spare-grpc/ready", timeout=PATIENCE_SECONDS).ok
