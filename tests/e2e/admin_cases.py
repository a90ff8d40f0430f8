"""The cases of `admin_verbs.py`: those that `hulse admin` is tested with, aimed at things that exist."""

import dataclasses
import json
import re

import pulsar

from admin_requests import REQUESTS

TOPIC, NAMESPACE, PARTS = "/admin/v2/persistent/{t}/{n}/{x}", "/admin/v2/namespaces/{t}/{n}", "partitioned-|missed-partitions"
BUNDLE = "0x00000000_0xffffffff"

# For commands that match: which words of them and of their Java are replaced.
AIMS = [
    ("", {"t/n/x-partition-2": "t/n/x", "5, 7, 2": "5, 7, -1", "t/n/two": "t/n/x", "t/n/a+ü%c": "t/n/x", "t/n/x": "t/n/{x}"}),
    ("", {"t/n": "{t}/{n}", "t/c": "{t}/standalone", "0x00000000_0x40000000": BUNDLE, "0x0_0x1": BUNDLE}),
    ("", {"5:7": "{ledger}:1", "-l 5 -e 7": "-l {ledger} -e 1", "5, 7": 'number("ledger"), 1', "5L, 7L": 'number("ledger"), 1L'}),
    # The original never answers when a subscription with a slash in its name is created.
    ("", {"a b/ü+c": "s", "a b/c": "s"}),
    ("set-persistence", {"-e 3 -w 3 -a 2": "-e 1 -w 1 -a 1", "3, 3, 2": "1, 1, 1"}),
    ("topics expire-messages", {"1m": "0s", "60": "0", "60L": "0L"}),
    ("create-subscription", {"s": "new"}),
    ("namespaces (list|get-anti-affinity-namespaces)", {"t": "{t}", "c": "standalone"}),
    ("set-replication-clusters", {"a,b": "a", '"a", "b"': '"a"'}),
    ("set-.*clusters|namespaces create|^brokers (list|namespaces)", {"a": "standalone"}),
    ("namespaces unload|^brokers", {"a:8080": "{broker}", "x:8080": "{broker}"}),
    ("dynamic-config", {"k": "maxTenants", "a/b": "1000"}),
    ("brokers shutdown", {"3": "0"}),
    ("^tenants", {"mine": "{own}", "new": "{own}-new"}),
    ("^(clusters|ns-isolation)", {"a:8080": "127.0.0.1:1", "a:6650": "127.0.0.1:1", "b:6650": "127.0.0.1:1", "a": "{own}"}),
    ("peer-clusters", {"b": "standalone"}),
    ("^resourcegroups|resource-group", {"g": "{own}"}),
    ("^bookies", {"x:3181": "127.0.0.1:1"}),
    ("^schemas|^transactions", {"3": "0", "a b": "s"}),
    ("^transactions", {"-m 1 -l 2": "-m {most} -l {least}", "1, 2": 'number("most"), number("least")', "1m": "0s", "60000": "0"}),
    ("packages download", {"tests/schema.json/none": "{folder}/package"}),
]

FAILOVER = {"policy_type": "min_available", "parameters": {"min_limit": "1", "usage_threshold": "80"}}

# What is asked before commands that match, beside making their namespace and topic.
PREPARED = [
    ("topics (revoke-)?permission", "POST", f"{TOPIC}/permissions/boss", ["consume"]),
    ("topics (get|remove)-properties", "PUT", f"{TOPIC}/properties", {"a": "b"}),
    ("create-shadow-topic|set-shadow", "PUT", "/admin/v2/persistent/{t}/{n}/y", None),
    ("^schemas", "POST", "/admin/v2/schemas/{t}/{n}/{x}/schema", {"type": "STRING", "schema": "", "properties": {}}),
    ("^tenants", "PUT", "/admin/v2/tenants/{own}", {"adminRoles": ["boss"], "allowedClusters": ["standalone"]}),
    ("^clusters (?!create )|^ns-isolation", "PUT", "/admin/v2/clusters/{own}", {"serviceUrl": "http://127.0.0.1:1"}),
    ("(?<!create)-failure-domain", "POST", "/admin/v2/clusters/{own}/failureDomains/d", {"brokers": ["y:8080"]}),
    ("^ns-isolation", "POST", "/admin/v2/clusters/{own}/namespaceIsolationPolicies/p",
     {"namespaces": ["a/b"], "primary": ["x.*"], "secondary": [], "auto_failover_policy": FAILOVER}),
    ("^resourcegroups (?!create)|set-resource-group", "PUT", "/admin/v2/resourcegroups/{own}", {"publishRateInMsgs": 5000}),
    ("^bookies", "POST", "/admin/v2/bookies/racks-info/127.0.0.1:1?group=default", {"rack": "/r"}),
]

# Verbs that `hulse admin` is not tested with, and further names of verbs.
MORE = [("topics offload persistent://t/n/x -s 0", 'admin.topics().triggerOffload("persistent://t/n/x", new MessageIdImpl(5, 7, -1))')]
MORE += [("transactions coordinator-internal-stats -c 0", "admin.transactions().getCoordinatorInternalStats(0, false)")]
OTHER_NAMES = [(r"^(topics \w+-max-unacked-messages)-per-", r"\1-on-"), (r"^(topics \w+)-max-producers", r"\1-maxProducers")]


@dataclasses.dataclass(frozen=True)
class Case:
    # The row of the table that it counts for.
    verb: str
    command: str
    java: str
    # It looks at what the case before it has left.
    reads_back: bool = False

    def has(self, pattern):
        return re.search(pattern, self.command)


def aimed(command, java):
    group, verb, rest = f"{command} ".split(" ", 2)
    for old, new in (pair for pattern, words in AIMS if re.search(pattern, command) for pair in words.items()):
        word = (r"(?<![\w{-])" if "(" not in old else "") + re.escape(old) + r"(?![\w}])"
        rest = re.sub(word, new, rest)
        # A single letter may be a variable of Java, too.
        java = java.replace(f'"{old}"', f'"{new}"') if old.isalpha() else re.sub(word, new, java)
    # The other call only tells which cluster is the own one.
    java = java.split(" ; ")[0] if command == "clusters list -c" else java
    return Case(f"{group} {verb}", f"{group} {verb} {rest}", java)


def cases():
    """Whatever sets or removes something is followed by the verb that prints it."""
    rows = [line.split("\t")[:2] for line in REQUESTS.read_text().splitlines() if not line.startswith("#")] + MORE
    rows += [(re.sub(old, new, command), java) for old, new in OTHER_NAMES for command, java in rows if re.search(old, command)]
    plain, found = [aimed(*row) for row in rows], []
    for case in sorted(plain, key=lambda case: case.verb == "brokers shutdown"):
        found.append(case)
        getter = re.sub(r" (set|remove|delete|clear|update|enable|disable|create)\b", " get", case.verb)
        if getter != case.verb:
            found += [dataclasses.replace(one, verb=case.verb, reads_back=True) for one in plain if one.verb in (getter, f"{getter}s")]
    return found


class Scene:
    """A tenant on a server, in which cases find what they need. `names`: what stands for their `{names}` now."""

    def __init__(self, server, tenant, **names):
        self.server, self.ledgers, self.namespaces = server, {}, set()
        self.client = pulsar.Client(server.url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
        self.names = {"t": tenant, "web": server.web, "url": server.url, "broker": server.web.removeprefix("http://"), **names}
        self.ask("PUT", "/admin/v2/tenants/{t}", {"allowedClusters": ["standalone"]})

    def ask(self, method, path, body=None):
        status, answer = self.server.call(method, path.format(**self.names), body)
        assert status < 300 or status == 409, (method, path, self.names, status, answer)

    def prepare(self, index, case):
        """Policies are set on one namespace and one topic for each group; what changes more gets its own."""
        if case.reads_back:
            return
        group = case.verb.split()[0]
        is_alone = case.has("^namespaces (create|delete|split-bundle|unsubscribe|update-migration-state) ")
        shares_topic = case.has(r"^(?!topics|schemas)| (get|set|remove|enable|disable)-(?!partitioned)")
        self.names |= {"own": f"{self.names['t']}{index}", "n": f"n{index}" if is_alone else group, "x": "x" if shares_topic else f"x{index}"}
        topic = self.names["topic"] = "persistent://{t}/{n}/{x}".format(**self.names)
        if case.has("{n}|^transactions") and not case.has("^namespaces create "):
            if self.names["n"] not in self.namespaces:
                self.namespaces.add(self.names["n"])
                self.ask("PUT", NAMESPACE, {"bundles": {"numBundles": 1}, "replication_clusters": ["standalone"]})
            if topic not in self.ledgers and not case.has(r"^namespaces delete |^topics create(-\w+-topic)? |^schemas"):
                self.ledgers[topic] = self.fill(topic, case.has(PARTS))
            if case.has(BUNDLE):
                self.ask("GET", f"{TOPIC}/stats")
        self.names["ledger"] = self.ledgers.get(topic)
        for pattern, *request in PREPARED:
            if case.has(pattern):
                self.ask(*request)

    def fill(self, topic, has_partitions):
        """A subscription with three messages; returns their ledger."""
        self.ask("PUT", *([f"{TOPIC}/partitions", 2] if has_partitions else [TOPIC]))
        self.ask("PUT", f"{TOPIC}/subscription/s")
        producer = self.client.create_producer(topic, "p")
        ids = [producer.send(json.dumps(index).encode(), partition_key="k") for index in range(3)]
        producer.close()
        return ids[0].ledger_id()
