"""Builds and runs the programs that use the official clients of other languages."""

import fcntl
import os
import pathlib
import shutil
import subprocess
import zlib

import pytest

HERE = pathlib.Path(__file__).parent
BUILD = pathlib.Path(os.environ.get("HULSE_E2E_BUILD", "target/e2e")).resolve()

# Whether the running test belongs to the gate. `conftest.py` sets it.
is_in_gate = False


def need(tool):
    """Skips the test without the tool, unless every language is asked for: then it fails."""
    if shutil.which(tool) is None:
        missing(f"`{tool}`", "HULSE_E2E_ALL_LANGUAGES")


def missing(what, asked_for_by="HULSE_TEST_ALL_SERVERS"):
    """Skips the test, unless the environment asks for everything that tests can use."""
    if os.environ.get(asked_for_by):
        pytest.fail(f"{what} is not installed, and {asked_for_by} asks for it")
    pytest.skip(f"{what} is not installed")


def build(command, folder):
    is_other_maven_project = command[0] == "mvn" and folder != HERE / "java"
    assert not (is_in_gate and is_other_maven_project), f"the gate does not build {folder.name}: mark the test `long`"
    BUILD.mkdir(parents=True, exist_ok=True)
    # Tests that run side by side may need the same program.
    with open(BUILD / f"{folder.name}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        # Maven takes seconds to find that nothing has changed, so the workers of one run of pytest build only once.
        built = BUILD / f"{folder.name}.{zlib.crc32(str(command).encode())}.built"
        run_id = os.environ.get("PYTEST_XDIST_TESTRUNUID")
        if run_id and built.exists() and built.read_text() == run_id:
            return
        done = subprocess.run(command, cwd=folder, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        assert done.returncode == 0, f"{' '.join(command)} failed:\n{done.stdout[-4000:]}\n{done.stderr[-4000:]}"
        built.write_text(run_id or "")


def java():
    """Builds the Java program and returns how to start it."""
    return jvm("java", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "hulse.e2e.Main")


def bookkeeper():
    """The same for the program with the original BookKeeper client."""
    return jvm("bookkeeper", "-Dio.netty.tryReflectionSetAccessible=true", "hulse.bookies.Main")


def broker(*options):
    """How to start the original broker."""
    return jvm("broker", *options, "org.apache.pulsar.PulsarBrokerStarter")


def java_17():
    """Returns the `java` for the programs that do not run on a current one: Cassandra, Elasticsearch and Flink."""
    found = sorted(pathlib.Path("/usr/lib/jvm").glob("java-17-*/bin/java"))
    return str(found[0]) if found else missing("Java 17")


def remove_outdated_build(project):
    """Maven leaves the jars of former dependencies in `lib`, where they would be on the class path too."""
    out, pom = BUILD / project, (HERE / project / "pom.xml").read_text()
    out.mkdir(parents=True, exist_ok=True)
    with open(BUILD / f"{project}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        built_from = out / "built-from.xml"
        if not built_from.exists() or built_from.read_text() != pom:
            shutil.rmtree(out / "lib", ignore_errors=True)
            built_from.write_text(pom)


def jvm(project, *options_and_main):
    need("mvn")
    need("java")
    out = BUILD / project
    remove_outdated_build(project)
    build(["mvn", "--quiet", "--batch-mode", f"-Dout={out}", "package"], HERE / project)
    *options, main = options_and_main
    if "PYTEST_CURRENT_TEST" in os.environ:
        # Quick to start rather than quick for long: tests measure nothing.
        options += ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
    program = java_17() if project.startswith("flink") else "java"
    return [program, "-Xmx1g", *options, "-cp", f"{out / 'classes'}:{out / 'lib'}/*", main]


def go():
    """Builds the Go program and returns how to start it."""
    need("go")
    build(["go", "vet", "."], HERE / "go")
    build(["go", "build", "-o", str(BUILD / "go-e2e"), "."], HERE / "go")
    return [str(BUILD / "go-e2e")]


def run(command, server, *scenarios, seconds=300):
    """Runs scenarios, all by default, and returns what was printed; any failure is this test's."""
    done = subprocess.run(
        [*command, server.url, server.web, *scenarios],
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=seconds,
    )
    assert done.returncode == 0, done.stdout[-8000:]
    return done.stdout
