"""The metrics of discarding count a deletion under its true reason."""

import re

from reference import ADMIN, OWNER, secured_standalone
from test_authentication import token


def test_only_a_superuser_can_name_the_reason_of_a_deletion(tmp_path):
    with secured_standalone(tmp_path) as reference:
        (server,) = reference.all
        topic = "/admin/v2/persistent/public/default/t"
        for role, reason in [(OWNER, "inactive_topic"), (ADMIN, "retention")]:
            server.headers = {"Authorization": f"Bearer {token(role)}"}
            reference.request("PUT", f"{topic}/subscription/s")
            reference.request("DELETE", f"{topic}/subscription/s?reason={reason}")
            reference.request("DELETE", f"{topic}?reason={reason}")
        page = server.get("/metrics/", raw=True)
        for unit in ("subscriptions", "topics"):
            counted = re.findall(rf'hulse_discarded_{unit}_total{{.*reason="(\w+)".*}} 1\b', page)
            assert sorted(counted) == ["requested", "retention"]
