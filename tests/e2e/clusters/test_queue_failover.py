"""Clients of AMQP and RocketMQ when a broker dies. With `-s`, the tests print their figures."""

import subprocess
import time

import languages
import pytest
import rocketmq_support as rocketmq
from amqp_support import Inbox, confirming, connect, drain, listening, publish, ready
from cluster_faults import freeze
from harness import E2E
from hulse import free_port, until
from nodes import AFTER_A_FAULT

pytestmark = pytest.mark.long


@pytest.mark.parametrize("tool", ["mvn", "go"])
def test_a_rocketmq_producer_goes_on_without_a_new_route(start_cluster, tmp_path, tool):
    languages.need(tool)
    running, ports = start_cluster(), [free_port(), free_port()]
    first, second = (running.broker(rocketmqListeners=f"rocketmq://127.0.0.1:{port}") for port in ports)
    second.announce(AFTER_A_FAULT)
    route = rocketmq.Client(ports[0])
    until(lambda: b":%d" % ports[1] in route.must(rocketmq.ROUTE, topic="T").body)
    if tool == "go":
        program = languages.BUILD / "rocketmq-go-failover"
        languages.build(["go", "build", "-o", str(program), "."], E2E / "rocketmq_go")
        command = ["env", f"HOME={tmp_path}", program, f"127.0.0.1:{ports[0]}", "failover"]
    else:
        command = rocketmq.java(tmp_path, f"127.0.0.1:{ports[0]}", "Failover")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as producer:

        def send(body):
            print(body, file=producer.stdin, flush=True)
            return int(producer.stdout.readline())

        send("before")
        first.kill9()
        print(f"{tool}: 20 messages in a row are stored {send('after')} ms after the crash")
    reader = rocketmq.Client(ports[1])
    # The producer may have finished before every queue has its next owner.
    until(lambda: all(reader.ask(rocketmq.MAX_OFFSET, topic="T", queueId=queue).code == 0 for queue in range(5)))
    assert sum(reader.end_of("T", queue) for queue in range(5)) >= 40


def test_a_purge_after_a_crash_spares_what_a_worker_holds(start_cluster):
    running = start_cluster()
    # The first broker owns the queues.
    owner = running.broker(**listening())
    channel = confirming(connect(owner))
    channel.queue_declare("dead", durable=True)
    arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    channel.queue_declare("q", durable=True, arguments=arguments)
    other = running.broker(**listening())
    other.announce(AFTER_A_FAULT)
    sent = [bytes([number]) * 3_000_000 for number in range(12)]
    publish(channel, "q", *sent, b"waiting")
    worker, admin = connect(other).channel(), confirming(connect(other))
    worker.basic_qos(prefetch_count=12)
    inbox = Inbox(worker, "q")
    inbox.wait(12)
    worker.basic_cancel(inbox.tag)
    until(lambda: channel.queue_declare("q", passive=True).method.consumer_count == 0)
    # This body is read again from the other broker.
    worker.basic_reject(12, requeue=False)
    assert Inbox(admin, "dead").wait(1) == sent[11:]
    worker.tx_select()
    worker.basic_ack(9, multiple=True)
    worker.tx_commit()

    freeze(owner.process)
    began = time.monotonic()
    try:
        admin.queue_bind("q", "amq.direct", "k")
    finally:
        owner.kill9()
    print(f"a bind waits {time.monotonic() - began:.1f} s for a silent broker")
    assert admin.queue_purge("q").method.message_count == 1
    worker.close()
    until(lambda: ready(admin, "q") == 2)
    assert drain(admin, "q") == sent[9:11]
