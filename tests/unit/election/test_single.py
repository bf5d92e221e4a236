"""Leadership of a single replica without leader election."""

from trimtab_controller.election.protocol import Leader
from trimtab_controller.election.single import SingleLeader
from trimtab_controller.model.fence import ANY_EPOCH


def test_a_lone_replica_leads_until_it_stops():
    leader: Leader = SingleLeader()
    leader.start()
    fence = leader.fence()
    assert fence is not None
    assert fence.epoch == ANY_EPOCH
    assert fence.valid()
    leader.stop()
    assert not fence.valid()
    assert leader.fence() is None
    assert leader.status() == "stopped"
