"""Memory after many topics were created and deleted, twice: `cargo xtask bench churn`."""

import argparse
import concurrent.futures
import http.client
import pathlib
import tempfile
import time

from hulse import Server

CONNECTIONS = 64


def for_all(server, method, topics):
    def share(first):
        connection = http.client.HTTPConnection("127.0.0.1", server.web_port)
        for number in range(first, topics, CONNECTIONS):
            connection.request(method, f"/admin/v2/persistent/public/default/topic-{number}")
            answer = connection.getresponse()
            assert (answer.status, answer.read()) == (204, b"")

    begin = time.monotonic()
    with concurrent.futures.ThreadPoolExecutor(CONNECTIONS) as pool:
        list(pool.map(share, range(CONNECTIONS)))
    print(f"{method} {topics} topics: {topics / (time.monotonic() - begin):.0f} a second, {server.rss_mb():.0f} MB", flush=True)


def main():
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("--topics", type=int, default=100_000)
    topics = options.parse_args().topics
    with tempfile.TemporaryDirectory() as folder:
        server = Server(pathlib.Path(folder) / "data", settings={"brokerDeleteInactiveTopicsEnabled": "false"}).start()
        try:
            idle = server.rss_mb()
            print(f"idle: {idle:.1f} MB", flush=True)
            for method in ["PUT", "DELETE"] * 2:
                for_all(server, method, topics)
            time.sleep(60)
            print(f"a minute later: {server.rss_mb():.1f} MB", flush=True)
            assert server.rss_mb() <= 2 * idle, "more than twice the idle figure"
        finally:
            server.stop()


if __name__ == "__main__":
    main()
