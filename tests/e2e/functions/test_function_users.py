"""The user as whom a function runs, and what the server says about a function that does not run."""

import contextlib
import os
import pathlib
import subprocess

import pytest
from certificates import Authority, openssl
from functions_support import PYTHON, Functions
from hulse import Host, Server, free_port, until
from pulsar_support import connected
from runtimes_support import Function

EVALUATE = """import os, socket
def process(value):
    try:
        return repr(eval(value))
    except PermissionError:
        return "denied"
"""

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="the server must run as root")


@pytest.fixture
def evaluator(tmp_path):
    """Starts a server below a closed directory, behind a command, with a function that evaluates its input."""
    with contextlib.ExitStack() as stack:

        def start(*enter, **settings):
            if subprocess.run([*enter, "true"], capture_output=True, check=False).returncode != 0:
                pytest.skip(f"this machine does not allow {enter}")
            tmp_path.chmod(0o700)
            server = Server(tmp_path / "data", settings=PYTHON | settings, host=Host("127.0.0.1", enter))
            stack.callback(server.start().stop)
            client = stack.enter_context(connected(server))
            return Function(server, client, "f", "f.py", EVALUATE, className="f")

        yield start


@as_root
@pytest.mark.parametrize(
    "enter", [(), ("setpriv", "--bounding-set=-dac_read_search,-sys_admin")], ids=["host", "container"]
)
def test_a_function_of_a_root_server_is_not_root(evaluator, tmp_path, enter):
    (key := tmp_path / "secret.key").write_text("secret")
    key.chmod(0o600)
    function = evaluator(*enter)
    status = function.status_when(lambda status: status["running"] or status.get("error"), "a start or a refusal")
    if enter and "Landlock of Linux 6.2" in status.get("error", ""):
        pytest.skip(status["error"])
    assert function.ask("0 in (*os.getresuid(), *os.getresgid(), *os.getgroups())") == "False"
    assert function.ask("open('own', 'w').write('x'), os.access(__file__, os.R_OK)") == "(1, True)"
    attempts = ["os.chmod(KEY, 0o666)", "open(KEY, 'a')", "os.truncate(KEY, 0)", "os.remove(KEY)", "os.setuid(0)"]
    for attempt in attempts + ["open(KEY)"] * ("files (Landlock" in status["isolation"]):
        assert function.ask(attempt.replace("KEY", repr(str(key)))) == "denied", attempt


def test_a_function_gets_no_local_socket_that_can_send_to_a_path(evaluator):
    function = evaluator()
    function.running()
    for kind, expected in [("STREAM", "2"), ("SEQPACKET", "2"), ("DGRAM", "denied"), ("RAW", "denied")]:
        assert function.ask(f"len(socket.socketpair(type=socket.SOCK_{kind}))") == expected, kind


@as_root
def test_without_another_user_a_function_runs_only_if_the_operator_asks(evaluator):
    function = evaluator("unshare", "--map-root-user")
    status = function.status_when(lambda status: status["running"] or status.get("error"), "a start or a refusal")
    assert not status["running"] and "functionRunAsRoot=true" in status["error"]
    until(lambda: "functionRunAsRoot=true" in function.server.log_text(), what="the log line")
    function.server.stop()
    function.server.settings["functionRunAsRoot"] = "true"
    function.server.start()
    assert "own user (functionRunAsRoot is set)" in function.running()["isolation"]


def test_log_and_status_say_why_a_function_does_not_run(configured, tmp_path):
    server = configured(functionsDirectory=tmp_path, **PYTHON)
    functions = Functions(server, tmp_path)
    functions.run(*functions.up(py=f"file://{tmp_path}/up.py"))

    def says(logged, shown=None):
        until(lambda: logged in server.log_text(), what=f"{logged!r} in the log")
        until(lambda: (shown or logged) in server.call("GET", "/admin/v3/functions/public/default/up/status")[1])

    def restart(**settings):
        server.stop()
        server.settings |= settings
        server.start()

    os.kill(functions.wait_running()[0]["pid"], 9)
    says("killed by signal 9")
    functions.run("stop", "--name", "up")
    says("a user has stopped it", "has been stopped")
    functions.run("start", "--name", "up")
    (tmp_path / "up.py").write_text("import absent")
    restart()
    says("No module named 'absent'")
    restart(functionPython="/nonexistent")
    says("was not found; install Python")
    restart(functionsDirectory="/nonexistent")
    says("is not a file in functionsDirectory")
    server.announce("functions and connectors do not run")
    restart(bindAddress="0.0.0.0", authenticationEnabled="false")
    says("functions and connectors do not run", "functionsWorkerEnabled")


def test_a_function_gets_a_self_signed_certificate_without_its_key(configured, tmp_path):
    server = configured(**PYTHON)
    functions = Functions(server, tmp_path)
    functions.run(*functions.up())
    server.stop()
    key, certificate, both = (tmp_path / name for name in ("key.pem", "cert.pem", "both.pem"))
    openssl("req", "-x509", "-nodes", "-subj", "/CN=localhost", "-new", "-keyout", key, "-out", certificate)
    both.write_text(certificate.read_text() + key.read_text())
    server.settings |= {"brokerServicePort": "", "brokerServicePortTls": free_port()}
    server.settings |= {"tlsCertificateFilePath": both, "tlsKeyFilePath": both}
    server.start()
    assert functions.run("trigger", "--name", "up", "--trigger-value", "hi") == "HI"
    [copy] = pathlib.Path(server.folder).rglob("ca.pem")
    assert copy.read_text() == certificate.read_text()


def test_a_worker_that_cannot_reach_its_server_says_so_at_once(configured, tmp_path):
    server = configured(**PYTHON)
    functions = Functions(server, tmp_path)
    functions.run(*functions.up())
    server.stop()
    certificate, key = Authority(tmp_path / "certificates").sign("broker")
    server.settings |= {"brokerServicePort": "", "brokerServicePortTls": free_port()}
    server.settings |= {"tlsCertificateFilePath": certificate, "tlsKeyFilePath": key}
    server.announce("cannot start the functions worker")
    server.start()
    assert "brokerClientTrustCertsFilePath" in functions.refused("status", "--name", "up")
    until(lambda: "brokerClientTrustCertsFilePath" in server.log_text(), 20, "the warning")
