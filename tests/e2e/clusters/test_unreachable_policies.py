"""A broker that hears nothing from the owner of its topics' policies does not take them for unchanged."""

import pytest
from cluster_faults import frozen
from hulse import until
from test_silent_brokers import PATIENT

pytestmark = pytest.mark.long

TOPICS = "/admin/v2/persistent/public/default"
LOOKUP = "/lookup/v2/topic/persistent/public/default"


def test_policies_are_in_doubt_while_their_owner_is_silent(start_cluster):
    running = start_cluster()
    owner, other = (running.broker(**PATIENT, fastFailoverEnabled="false") for _ in range(2))
    assert owner.get(f"{LOOKUP}/__change_events?authoritative=true")["brokerUrl"] == owner.url
    names = (f"t{number}" for number in range(100))
    name = next(one for one in names if other.get(f"{LOOKUP}/{one}?authoritative=true")["brokerUrl"] == other.url)
    assert other.call("PUT", f"{TOPICS}/{name}")[0] == 204
    assert other.call("POST", f"{TOPICS}/{name}/messageTTL?messageTTL=60")[0] == 204
    with frozen(owner.process):
        until(lambda: "topics discard nothing until they are read again" in other.log_text(), 40)
