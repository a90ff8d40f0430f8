"""Two tenants copy a table with the manual's commands, while the bundles move between two brokers."""

import json

from connector_targets_database import Postgres
from database_support import databases, db, on  # noqa: F401
from functions_support import Functions
from hulse import until
from wasm_support import path_with_hulse_io

# ruff: noqa: F811

TENANTS = ["one", "two"]
COLUMNS = "id int PRIMARY KEY, price numeric(38, 18), clock time, at timestamptz, doc jsonb, tags int[], large text"


@on(Postgres)
def test_the_copies_of_two_tenants_follow_while_bundles_move(db, start_cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", path_with_hulse_io())
    cluster = start_cluster()
    brokers = [cluster.broker(functionsWorkerEnabled="true", downloadDirectory=tmp_path / name) for name in "ab"]
    admin = Functions(brokers[0], tmp_path)

    def change(tenant, step):
        db.sql(
            f"""INSERT INTO {tenant} SELECT n, n / 7.0, '12:30:15', now(), '[19.90]', ARRAY[n, NULL],
                repeat('{tenant}', 1400) FROM generate_series({step * 50}, {step * 50 + 49}) n""",
            f"UPDATE {tenant} SET price = price + 1",
            f"DELETE FROM {tenant} WHERE id % 11 = {step}",
        )

    def is_copied():
        def rows(table):
            exists = db.sql(f"SELECT to_regclass('{table}') IS NOT NULL")[0][0]
            return exists and db.sql(f"SELECT md5(t::text) FROM {table} t ORDER BY id")

        return all(rows(tenant) == rows(f"{tenant}_copy") for tenant in TENANTS)

    for tenant in TENANTS:
        db.sql(f"CREATE TABLE {tenant} ({COLUMNS})", f"ALTER TABLE {tenant} ALTER large SET STORAGE EXTERNAL")
        change(tenant, 0)
        admin.run("create", tenant, "--allowed-clusters", "test", group="tenants")
        admin.run("create", f"{tenant}/shop", group="namespaces")
        create = ["create", "--tenant", tenant, "--namespace", "shop", "--name"]
        sink = json.dumps(db.sink_configs(f"{tenant}_copy") | {"autoCreate": True, "autoEvolve": True})
        inputs = ["--inputs", f"{tenant}/shop/db.public.{tenant}", "--retain-ordering"]
        admin.run(*create, "copy", "--sink-type", db.sink, *inputs, "--sink-config", sink, group="sinks")
        source = json.dumps(db.source_configs() | {"table.include.list": f"public.{tenant}", "slot.name": tenant})
        admin.run(*create, "capture", "--source-type", db.source, "--source-config", source, group="sources")
    until(is_copied, 120, "the snapshots")

    for step in range(1, 5):
        for tenant in TENANTS:
            change(tenant, step)
            admin.run("unload", f"{tenant}/shop", group="namespaces")
            db.sql(f"ALTER TABLE {tenant} ADD c{step} date", f"UPDATE {tenant} SET c{step} = '2026-01-31'")
    # This also moves its instances. Both workers warn of the connections that they lose.
    for broker in brokers:
        broker.announce('"level":"WARN"')
    brokers[1].stop()
    for tenant in TENANTS:
        change(tenant, 5)
    until(is_copied, 120, "the changes")
