"""`make e2e` takes its installation commands from the manual."""

from lab.e2e.images import TRIMTAB_IMAGE
from lab.e2e.install import PAGE, chart_commands, first_day_commands, quick_start_commands
from lab.manual import find_commands


def test_a_suite_runs_every_command_between_the_image_and_the_helm_section():
    before_helm, _, _ = PAGE.read_text().partition("\n## Install with Helm\n")
    _, _, after_the_image = before_helm.partition("\n## ")
    documented = {command.replace("IMAGE", TRIMTAB_IMAGE) for command in find_commands(after_the_image)}
    assert documented <= {*first_day_commands(), *quick_start_commands()}


def test_the_chart_is_installed_with_an_enforced_policy_and_the_image_under_test():
    *_, enforce, install = chart_commands()
    assert "--enforce=llm" in enforce
    assert install.startswith("helm ")
    assert f" image={TRIMTAB_IMAGE} " in install
