"""A user belongs to its tenant, and what it has ends with it. Most tests share one reference deployment.

Late steps of a deletion are in `scripted/late_steps.rs`.
"""

import contextlib
import json
import time
import urllib.parse

import amqp_support as amqp
import cluster
import confluent_kafka
import pytest
from bookies import Bookie
from conditions import curing
from confluent_kafka.admin import AdminClient, ScramMechanism, UserScramCredentialDeletion
from console_support import CHECKS, drive
from functions_support import PYTHON, UP
from hulse import BINARY, until
from kafka_support import result
from logins import Login
from reference import ADMIN, OWNER, output, running_reference
from test_authentication import CLASSES, SECRET, token
from test_console import browse
from test_users import USERS, acting, admits, basic, set_by_kafka

pytestmark = pytest.mark.long

assert browse  # A fixture.


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    folder = tmp_path_factory.mktemp("reference")
    with running_reference(folder, forceDeleteTenantAllowed="true", functionsWorkerEnabled="true", **PYTHON) as running:
        yield running


class Team:
    """A tenant with the namespace `n`. `boss` acts as its administrator, on another node than the superuser's."""

    def __init__(self, reference, name):
        self.reference, self.name, self.role = reference, name, f"boss-of-{name}"
        tenant = reference.request("GET", "/admin/v2/tenants/public") | {"adminRoles": [self.role]}
        reference.request("PUT", f"/admin/v2/tenants/{name}", tenant)
        self.boss = acting(reference.all[1], f"Bearer {token(self.role)}")
        self.run(f"namespaces create {name}/n")

    def run(self, line):
        return self.reference.admin(*line.split(), role=self.role)

    def create_user(self, name):
        return self.run(f"users create {name} --namespace {self.name}/n").strip()

    def audit(self, kind):
        return self.boss.get(f"/admin/v2/tenants/{self.name}/audit{kind}?limit=1000")["lines"]


def whoami(reference, name, password):
    return acting(reference.all[2], basic(name, password)).get("/admin/v2/whoami")


def test_what_others_grant_keeps_no_team_from_managing_its_users(reference):
    red, blue = Team(reference, "red1"), Team(reference, "blue1")
    password = red.create_user("red1-app")
    blue.run("topics create blue1/n/orders")
    blue.run("topics grant-permission blue1/n/orders --role red1-app --actions consume")
    reference.admin(*"rights grant public/default --role * --topic news".split())
    red.run("users add-password red1-app")
    red.create_user("red1-other")
    red.run("users create red1-late --tenant red1")
    blue.run("rights grant blue1/n --role red1-late")
    red.run("roles set-home red1-late --namespace red1/n")

    found = whoami(reference, "red1-app", password)
    assert [found[key] for key in ("role", "home", "user", "tenants")] == ["red1-app", "red1/n", {"tenant": "red1"}, []]
    assert found["rights"]["blue1/n"]["topics"] == {"persistent://blue1/n/orders": ["consume"]}
    assert found["rights"]["red1/n"]["actions"] == ["consume", "produce"]
    assert {acl["name"] for acl in found["rights"]["public/default"]["acls"]} == {"news"}
    own = json.loads(red.run("roles whoami"))
    assert (own["role"], own["tenants"], own["superuser"]) == (red.role, ["red1"], False)
    reference.admin(*"rights revoke public/default --role * --topic news".split())

    # What a name has before its user exists was meant for somebody else.
    blue.run("rights grant blue1/n --role red1-cross")
    path = f"{USERS}/red1-cross?tenant=red1"
    answers = [server.call("PUT", path) for server in (red.boss, reference.all[0])]
    assert [(status, "blue1" in text) for status, text in answers] == [(401, False), (409, True)]
    # A home in another tenant does not hand the user over.
    reference.admin(*"roles set-home red1-other --namespace blue1/n".split())
    assert blue.boss.call("PUT", "/admin/v2/roles/red1-other/home", {"namespace": "blue1/n"})[0] == 403


@pytest.mark.parametrize("deleted", ["user", "tenant"])
def test_the_next_user_of_a_name_has_nothing_of_the_old_one(reference, deleted):
    red, blue = Team(reference, f"red{deleted}"), Team(reference, f"blue{deleted}")
    name, orders = f"{red.name}-app", f"{blue.name}/n/orders"
    old = red.create_user(name)
    for line in (
        f"topics create {orders}",
        f"topics grant-permission {orders} --role {name} --actions produce,consume",
        f"namespaces grant-permission {blue.name}/n --role {name} --actions sinks",
        f"namespaces grant-subscription-permission {blue.name}/n --subscription billing --roles {name},other",
        f"namespaces grant-subscription-permission {blue.name}/n --subscription own --roles {name}",
        f"rights grant {blue.name}/n --role {name} --topic mail- --prefix",
        f"rights grant {blue.name}/n --role other --exchange events",
    ):
        blue.run(line)
    group = f"resource=Group&name=mailers&isPrefix=false&role={name}&host=*&operation=Read&allows=true"
    assert blue.boss.call("PUT", f"/admin/v2/kafka/acls?namespace={blue.name}/n&{group}")[0] == 200
    reference.admin("tenants", "update", red.name, "--admin-roles", f"{red.role},{name}")

    def connect(password):
        """Returns a client with a persistent session, and whether that was there."""
        device, present = (
            Login(f"basic:{name}:{password}", reference.keys.trusted).mqtt(reference.addresses[0], "d"),
            [],
        )
        device.on_connect = lambda _client, _data, flags, *_: present.append(flags.session_present)
        until(lambda: device.loop(0.1) == 0 and present)
        return device, present[0]

    def subscriptions():
        return reference.request("GET", f"/admin/v2/persistent/{orders}/subscriptions")

    device, _ = connect(old)
    device.subscribe(f"persistent://{orders}", qos=1)
    until(lambda: device.loop(0.1) == 0 and subscriptions())

    if deleted == "user":
        red.run(f"users delete {name}")
    else:
        reference.admin("tenants", "delete", "--force", red.name)
        red = Team(reference, red.name)
    assert reference.all[2].call("GET", f"/admin/v2/roles/{name}/home")[0] == 404
    new = red.run(f"users create {name} --tenant {red.name}").strip()
    found = whoami(reference, name, new)
    assert (found["home"], found["tenants"], found["rights"]) == (None, [], {})
    assert not admits(reference.all[0], basic(name, old))
    assert acting(reference.all[0], basic(name, new)).call("GET", f"/admin/v2/persistent/{orders}/stats")[0] == 401
    assert not connect(new)[1]
    until(lambda: not subscriptions())
    # What was reserved for the user alone is not open to others now.
    nobody = f"hulse-internal:deleted-user-1:{name}"
    left = {(acl["name"], acl["role"]) for acl in blue.boss.get(f"/admin/v2/rights/{blue.name}/n")}
    assert left == {("events", "other")}
    acls = blue.boss.get(f"/admin/v2/kafka/acls?namespace={blue.name}/n")
    assert [acl["role"] for acl in acls if acl["name"] == "mailers"] == [nobody]
    reserved = blue.boss.get(f"/admin/v2/namespaces/{blue.name}/n/permissions/subscription")
    assert reserved == {"billing": ["other"], "own": [nobody]}
    creations = [line for line in red.audit("") if line["fields"]["path"].startswith(f"{USERS}/{name}?")]
    assert len(creations) == (2 if deleted == "user" else 1)


def test_the_users_of_a_tenant_end_in_all_clusters_of_its_configuration_store(tmp_path):
    key = tmp_path / "secret.key"
    key.write_bytes(SECRET)
    secured = {"authenticationEnabled": "true", "authenticationProviders": f"{CLASSES}Token"}
    secured |= {"tokenSecretKey": f"file://{key}", "authorizationEnabled": "true", "superUserRoles": ADMIN}
    with contextlib.ExitStack() as stack:
        stores = {name: cluster.etcd(tmp_path / f"etcd-{name}") for name in "ab"}
        for store in stores.values():
            stack.callback(store.stop)
        shared, brokers = stores["a"].store, []
        for name, store in stores.items():
            broker = cluster.Broker(tmp_path / name, store.store, configurationMetadataStoreUrl=shared, **secured)
            broker.settings["clusterName"] = name
            broker.headers = {"Authorization": f"Bearer {token(ADMIN)}"}
            words = ["-c", name, "-md", store.store, "-cms", shared, "-uw", broker.web, "-ub", broker.url]
            output([BINARY, "initialize-cluster-metadata", *words])
            stack.callback(Bookie(tmp_path / f"bookie-{name}", f"metadata-store:{store.store}").start().stop)
            brokers.append(broker.start())
            stack.callback(broker.stop)
        a, b = brokers

        def ask(server, method, path, body=None):
            status, text = server.call(method, f"/admin/v2/{path}", body)
            assert status < 300, text
            return text and json.loads(text)

        def new_team(server):
            ask(a, "PUT", "tenants/red", {"allowedClusters": ["a", "b"]})
            return basic("red-app", ask(server, "PUT", "users/red-app?tenant=red"))

        spared = basic("public-app", ask(b, "PUT", "users/public-app?tenant=public"))
        for deleting, other in (a, b), (b, a):
            login = new_team(other)
            ask(other, "POST", "namespaces/public/default/permissions/red-app", ["consume"])
            assert admits(other, login)
            ask(deleting, "DELETE", "tenants/red")
            until(lambda other=other: other.call("GET", f"{USERS}/red-app")[0] == 404)
            assert not admits(other, login)
            until(lambda: ask(a, "GET", "namespaces/public/default/permissions") == {})

        # The name goes to a new team while the other cluster is down.
        old = new_team(b)
        b.kill9()
        ask(a, "DELETE", "tenants/red")
        ask(a, "PUT", "tenants/red", {"allowedClusters": ["a", "b"]})
        b.start()
        new = basic("red-app", ask(b, "PUT", "users/red-app?tenant=red"))
        assert [admits(b, login) for login in (old, new, spared)] == [False, True, True]


def test_what_runs_as_a_deleted_user_stops_for_good(reference, tmp_path):
    red = Team(reference, "red3")
    (tmp_path / "up.py").write_text(UP)
    function = ["--fqfn", "red3/n/up"]

    def create_user():
        password = red.create_user("red3-app")
        red.run("namespaces grant-permission red3/n --role red3-app --actions produce,consume,functions")
        return password

    def status():
        return reference.request("GET", "/admin/v3/functions/red3/n/up/status")["instances"][0]["status"]

    login = ["--auth-plugin", "basic", "--auth-params", json.dumps({"userId": "red3-app", "password": create_user()})]
    code = ["--py", str(tmp_path / "up.py"), "--classname", "up.Up", "--inputs", "red3/n/in", "--output", "red3/n/out"]
    output(reference.tool("admin", *login, "functions", "create", *function, *code))
    until(lambda: status()["running"], 120, "the instance")

    red.run("users delete red3-app")
    create_user()
    until(lambda: "The user red3-app that last changed the function has been deleted" in status()["error"])
    with curing(reference.all[0], "HulseFunctionUserDeleted"):
        until(lambda: "HulseFunctionUserDeleted" in red.boss.get("/admin/v2/alerts/red3")["alerts"], 120, "its alert")
        assert not status()["running"]
        red.run(f"functions update {' '.join(function)} --update-auth-data")
    until(lambda: status()["running"], 120, "the instance")
    red.run(f"functions delete {' '.join(function)}")


def test_names_have_one_rule(reference):
    for name in ("*", "public-*", "public-a:b", "public-a\nb", "public-a ", "public-" + "a" * 250):
        for role in (ADMIN, OWNER):
            with pytest.raises(confluent_kafka.KafkaException, match="a user's name has 1 to 256 bytes"):
                set_by_kafka(reference, role, name, "pencil")
        for root in (USERS, "/api/users"):
            status, text = reference.all[0].call(
                "PUT", f"{root}/{urllib.parse.quote(name)}", {"password": "long enough"}
            )
            assert status == 400 and "a user's name has 1 to 256 bytes" in text, (root, name)


def test_a_user_stays_with_its_tenant_when_kafka_removes_its_last_password(reference):
    set_by_kafka(reference, OWNER, "public-rotated", "pencil")
    reference.admin(*"rights grant rocketmq/default --role public-rotated".split())
    admin = AdminClient(reference.login(OWNER).kafka_options(reference.addresses))
    deletion = UserScramCredentialDeletion("public-rotated", ScramMechanism.SCRAM_SHA_256)
    result(admin.alter_user_scram_credentials([deletion]))
    set_by_kafka(reference, OWNER, "public-rotated", "another")
    assert "rocketmq/default" in whoami(reference, "public-rotated", "another")["rights"]


def test_a_team_reads_its_own_audit_trail(reference):
    red, blue = Team(reference, "red5"), Team(reference, "blue5")
    app = acting(reference.all[2], basic("red5-app", red.create_user("red5-app")))
    blue.create_user("blue5-app")
    assert app.call("GET", "/admin/v2/namespaces/blue5/n")[0] == 403
    reference.admin(*"tenants set-limits red5 --topics 10".split())
    reference.admin(*"users delete red5-app".split())

    changes = [(line["fields"]["role"], line["fields"]["path"].split("?")[0]) for line in red.audit("")]
    assert changes[::-1] == [
        (ADMIN, "/admin/v2/tenants/red5"),
        (red.role, "/admin/v2/namespaces/red5/n"),
        (red.role, f"{USERS}/red5-app"),
        (ADMIN, "/admin/v2/tenants/red5/limits"),
        (ADMIN, f"{USERS}/red5-app"),
    ]
    for team, expected in (red, ["permission refused", "login"]), (blue, ["permission refused"]):
        lines = team.audit("/access")
        assert [line["message"] for line in lines if line["fields"].get("role") == "red5-app"] == expected
        assert not any(line["broker"] for line in lines)
    assert "/admin/v2/tenants/red5/limits" in red.run("audit changes --tenant red5")
    for path in ("audit", "audit/messages?tenant=red5", "tenants/blue5/audit", "tenants/blue5/audit/access"):
        assert red.boss.call("GET", f"/admin/v2/{path}")[0] == 401, path
    assert red.boss.get("/admin/v2/tenants/red5/audit?tenant=blue5")["lines"] == red.audit("")


def test_a_tenants_administrator_works_in_a_browser(reference, browse):
    for line in (
        "tenants create green -r green-admin",
        "tenants set-limits green -c 500",
        "namespaces create green/prod",
    ):
        reference.admin(*line.split())
    password = reference.admin(*"users create green-admin --tenant green".split()).strip()
    drive(CHECKS / "pages.js", "team", reference.all[0], password)


def api(server, path, body=None, method=None):
    """Returns the JSON of a request to RabbitMQ's management API, or else its status."""
    status, text = server.call(method or ("GET" if body is None else "PUT"), f"/api/{path}", body)
    return json.loads(text) if status == 200 else status


PROVISIONED = {
    "vhosts/shop": {"description": "The shop", "default_queue_type": "quorum"},
    "vhosts/my%20app": {"tags": ["test"]},
    "vhost-limits/shop/max-queues": {"value": 3},
    "users/deploy": {"password": "of the pipeline", "tags": ["administrator", "monitoring"]},
    "users/web": {"password": "of the web shop", "tags": []},
    "users/mailer": {"password": "of the mailer", "tags": ["management", "team-a"]},
    "permissions/shop/web": {"configure": "^$", "write": "^orders$", "read": ""},
    "permissions/shop/mailer": {"configure": r"^mail\.own", "write": "", "read": r"^(orders|mail\..*)$"},
    "permissions/my%20app/web": {"configure": ".*", "write": ".*", "read": ".*"},
    "exchanges/shop/orders": {"type": "fanout", "durable": True},
    "queues/shop/mail.orders": {"durable": True, "arguments": {"x-dead-letter-strategy": "at-most-once"}},
    "queues/my%20app/jobs": {"durable": True, "arguments": {"x-queue-mode": "lazy"}},
    "policies/shop/ttl": {
        "pattern": "^mail",
        "apply-to": "queues",
        "priority": 1,
        "definition": {"message-ttl": 90000},
    },
}


def differences(server):
    """Compares what is wanted with what reads back, as Terraform's plan does."""
    found = {}
    for path, wanted in PROVISIONED.items():
        if path.startswith("vhost-limits"):
            limits = api(server, "vhost-limits/shop")
            shown = {"value": limits[0]["value"]["max-queues"]} if limits not in (404, []) else 404
        else:
            shown = api(server, path)
        if shown == 404 or any(shown[key] != value for key, value in wanted.items() if key != "password"):
            found[path] = shown
    return found


def test_provisioning_through_rabbitmqs_api_reads_back_and_holds(reference):
    first, second, third = reference.all

    def channel(user, vhost="shop"):
        login = Login(f"basic:{user}:{PROVISIONED[f'users/{user}']['password']}", reference.keys.trusted)
        return amqp.confirming(login.amqp(reference.addresses[2], virtual_host=vhost))

    def state():
        return [api(third, path) for path in ("definitions", "users/", "permissions", "vhost-limits")]

    assert set(differences(first)) == set(PROVISIONED)
    statuses = {path: api(first, path, body) for path, body in PROVISIONED.items()}
    assert statuses == dict.fromkeys(PROVISIONED, 201) | {"vhost-limits/shop/max-queues": 204}
    assert differences(second) == {}
    web, mailer, before = channel("web"), channel("mailer"), state()
    assert {api(second, path, body) for path, body in PROVISIONED.items()} == {204}
    assert differences(third) == {} and state() == before

    mailer.queue_bind("mail.orders", "orders")
    amqp.publish(web, "", b"m", exchange="orders")
    assert until(lambda: amqp.drain(mailer, "mail.orders")) == [b"m"]
    mailer.queue_declare("mail.own", durable=True)
    for user, attempt in (
        ("web", lambda one: one.basic_get("mail.orders")),
        ("web", lambda one: amqp.publish(one, "mail.orders", b"m")),
        ("web", lambda one: one.exchange_declare("orders", "fanout", durable=True)),
        ("mailer", lambda one: amqp.publish(one, "", b"m", exchange="orders")),
        ("mailer", lambda one: one.queue_declare("mail.other", durable=True)),
        ("mailer", lambda one: one.queue_delete("mail.orders")),
    ):
        with amqp.closed_with(403):
            attempt(channel(user))
    deploy = acting(first, basic("deploy", "of the pipeline"))
    assert [api(deploy, f"queues/shop/{name}", {}) for name in ("third", "fourth")] == [201, 400]

    # A change in another way is a difference, and a deletion takes the permissions along.
    reference.admin(*"rights revoke public/shop --role web --exchange orders".split())
    assert set(differences(first)) == {"permissions/shop/web"}
    assert api(first, "users/deploy", {"password": "of the pipeline"}) == 204
    assert deploy.call("GET", "/admin/v2/tenants/public")[0] == 200
    assert api(first, "users/deploy", api(first, "users/deploy") | {"tags": ""}) == 204
    assert deploy.call("GET", "/admin/v2/tenants/public")[0] == 401 and admits(first, deploy.headers["Authorization"])
    assert api(first, "users/web", method="DELETE") == 204
    assert (api(second, "users/web"), api(second, "users/web/permissions")) == (404, [])
    assert "of the" not in reference.admin("audit", "changes", "--filter", "/api/users")


def test_what_rabbitmqs_api_cannot_express_is_refused_with_the_reason(reference):
    red, blue = Team(reference, "red7"), Team(reference, "blue7")
    boss = acting(reference.all[0], basic("red7-boss", red.run("users create red7-boss --tenant red7").strip()))
    reference.admin(*"tenants update red7 --admin-roles red7-boss".split())
    blue.create_user("blue7-app")
    everything, password = dict.fromkeys(("configure", "write", "read"), ".*"), {"password": "long enough"}
    assert [api(boss, "users/red7-app", password), api(boss, "permissions/red7%2Fn/red7-app", everything)] == [201, 201]
    assert [(one["name"], one["tags"]) for one in api(boss, "users")] == [
        ("red7-app", []),
        ("red7-boss", ["administrator"]),
    ]
    app = acting(reference.all[0], basic("red7-app", password["password"]))
    assert [api(one, "whoami")["tags"] for one in (boss, app)] == [["administrator"], ["management"]]
    for path, body, expected, reason in (
        ("users/red7-app", {"password_hash": "c2FsdA=="}, 400, "send the password instead"),
        ("users/red7-app", {"password": "short"}, 400, "8 to 1024 bytes"),
        ("users/red7-app", {"tags": "monitoring"}, 400, "readOnlyRoles"),
        ("users/app", password, 403, "in use outside"),
        ("users/someone", password, 403, "`red7-`"),
        ("users/blue7-app", password, 403, "only superusers and"),
        ("permissions/blue7%2Fn/red7-app", everything, 403, "not authorized"),
        ("permissions/red7%2Fn/red7-app", everything | {"read": ".*-dlq$"}, 400, "names and prefixes"),
        ("permissions/red7%2Fn/red7-app", everything | {"write": r"^amq\..*"}, 400, "name the queues"),
        ("topic-permissions/red7%2Fn/red7-app", {"exchange": "amq.topic"}, 400, "routing keys"),
        ("vhost-limits/red7%2Fn/max-connections", {"value": 5}, 400, "set-limits"),
        ("user-limits/red7-app/max-channels", {"value": 5}, 400, "amqpMaxNoOfChannels"),
    ):
        status, text = boss.call("PUT", f"/api/{path}", body)
        assert status == expected and reason in text, (path, status, text)
    assert [api(boss, "users/blue7-app", method=method) for method in ("GET", "DELETE")] == [404, 404]
    assert api(boss, "permissions/red7%2Fn/red7-app") == everything | {"user": "red7-app", "vhost": "red7/n"}


def test_the_last_use_of_a_password_is_known_on_all_nodes_and_after_a_restart(reference):
    """It comes last, because the nodes may log warnings after a restart."""
    red = Team(reference, "red8")
    old, new = red.create_user("red8-app"), red.run("users add-password red8-app").strip()

    def last_uses():
        (user,) = red.boss.get(f"{USERS}?tenant=red8")
        return [password["lastUsed"] for password in user["passwords"]]

    assert not admits(reference.all[2], basic("red8-app", "a wrong one")) and last_uses() == [None, None]
    for _ in range(2):
        began = int(time.time() * 1000)
        assert admits(reference.all[2], basic("red8-app", old))
        assert began <= last_uses()[0] <= time.time() * 1000 and last_uses()[1] is None
    with Login(f"basic:red8-app:{new}", reference.keys.trusted).amqp(reference.addresses[0]):
        connected = int(time.time() * 1000)
        assert last_uses()[1] >= connected
    reference.restart(reference.all[2])
    assert began - 60_000 < last_uses()[0] <= began
