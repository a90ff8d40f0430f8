"""The server's CPU time for an unbatched message with no entry traced, at the default, and at one entry in 16.

One server changes its sampling between short turns, because two processes with the same settings differ by more than
tracing costs.
"""

import collections

import wire
from cliffs import frame, wait_for
from long_runs import Options, exit_on_misses, report
from measuring import in_turns, medians, standalone
from processes import CpuMeter
from waiting import NUMBER, UNLIMITED, Client
from wire import field

CASES = {"none": 0, "default": None, "one in 16": 0.0625}
SPANS = "hulse_trace_spans_recorded_total"
MAX_PERCENT = 3
IN_FLIGHT = 200


def cpu_per_message_us(client, messages, size):
    """Publishes, receives and acknowledges, with each message as an entry of its own."""
    metadata = field(1, "p") + field(2, 0) + field(3, 1)
    send = frame(wire.SEND, field(1, 1) + field(2, 0), NUMBER.pack(len(metadata)) + metadata + bytes(size))
    portions, meter = max(1, messages // IN_FLIGHT), CpuMeter(client.server.process.pid)
    for _ in range(portions):
        client.producer.socket.sendall(send * IN_FLIGHT)
        wait_for(client.producer, wire.SEND_RECEIPT, IN_FLIGHT)
        list(client.receive(IN_FLIGHT))
    return meter.lap() / (portions * IN_FLIGHT) * 1e6


def main():
    parser = Options("bench tracing-cost", __doc__)
    parser.add("--messages", 4000, "in one turn")
    parser.add("--rounds", 300, "in each of which every case has a turn")
    parser.add("--size", 1024, "bytes of a payload")
    options = parser.parse_args()
    spans = collections.Counter()

    def measure(case):
        sampling = {"tracesPerSecond": 10, "sampleRatio": CASES[case], "exportRatio": 1}
        status, _ = server.call("PUT", "/admin/v2/traces/sampling", sampling)
        assert status < 300, status
        before = server.metric(SPANS)
        cost = cpu_per_message_us(client, options.messages, options.size)
        spans[case] += server.metric(SPANS) - before
        return cost

    with standalone(settings=UNLIMITED) as server:
        client = Client(server, "t")
        # This only warms up.
        cpu_per_message_us(client, 10 * options.messages, options.size)
        rounds = list(in_turns(CASES, options.rounds, measure))
    for case in CASES:
        each_us, added = medians((one[case], 100 * (one[case] / one["none"] - 1)) for one in rounds)
        line = f"{case:10} {each_us:7.2f} µs a message, {added:+5.1f} %, {spans[case]:.0f} spans"
        report(f"{line}; the limit is {MAX_PERCENT} %", added <= MAX_PERCENT)
    exit_on_misses()


if __name__ == "__main__":
    main()
