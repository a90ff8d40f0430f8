"""The code blocks of the guides on security, functions, delays, disks and deleting run on a standalone server."""

import pytest
from pages import blocks, follow, secured, sh

AUTHENTICATION = "docs/security/authentication.md"
SERVER = sh("hulse standalone")


@pytest.mark.long
def test_tokens_passwords_and_client_certificates(tmp_path):
    follow(secured() + blocks(AUTHENTICATION, end="## Use OpenID Connect"), tmp_path, PASSWORD="open sesame")


def test_rotating_the_signing_key(tmp_path):
    steps = secured() + sh("cp admin.token old.token") + blocks(AUTHENTICATION, "## Revoke", "## Clusters and proxies")
    steps += sh("hulse standalone --conf secure.conf") + sh("hulse admin --conf-file admin.conf tenants list")
    steps += sh("hulse tokens validate --secret-key secret.key --token-file old.token || echo refused")
    follow([*steps, ("text", "refused")], tmp_path)


@pytest.mark.long
def test_two_teams_use_the_same_names_in_every_protocol(tmp_path):
    page = "docs/security/teams.md"
    shop = blocks(page, "## Create the tenant", "## Let the team")
    assert shop[0][1].count("\n") <= 5
    bank = [(language, text.replace("shop", "bank")) for language, text in shop]
    foreign = sh("hulse admin --conf-file shop.conf users get bank-app || echo refused") + [("text", "refused")]
    follow(secured() + blocks(page) + bank + foreign, tmp_path)


def test_granting_permissions(tmp_path):
    none_left = [*sh('echo "left: [$(hulse admin topics permissions acme/shop/orders 2>&1)]"'), ("text", "left: []")]
    follow(secured() + blocks("docs/security/authorization.md") + none_left, tmp_path)


def test_the_audit_trail(tmp_path):
    follow(secured() + blocks("docs/security/audit.md"), tmp_path)


def test_disks_and_logs(tmp_path):
    backlog = sh("hulse admin topics create-subscription orders -s billing; echo tea | hulse publish orders")
    cleared = [*sh("hulse admin topics stats orders"), ("text", '"msgBacklog" : 0')]
    follow(SERVER + backlog + blocks("docs/operating/operations.md", "## Disks") + cleared, tmp_path)


@pytest.mark.long
def test_a_function_in_python(tmp_path):
    follow(blocks("docs/processing/functions.md", end="## Deploy a function in Java"), tmp_path)


def test_delayed_messages(tmp_path):
    *listing, cancel = blocks("docs/messaging/delayed.md")
    choose = sh("ID=$(curl $URL | grep -oE '[0-9]+:[0-9]+')")
    follow([*SERVER, *listing, *choose, cancel, *sh("curl $URL"), ("text", '"messages":[]')], tmp_path)


def test_deleting_a_tenant(tmp_path):
    tenant = blocks("docs/security/authorization.md", "## Give a team", "## Grant access")
    follow(SERVER + tenant + blocks("docs/operating/deletion.md"), tmp_path)
