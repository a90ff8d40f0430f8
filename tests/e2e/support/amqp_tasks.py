"""The Celery application of `test_amqp_clients.py`."""

import os

import celery

app = celery.Celery("amqp_tasks", broker=os.environ["AMQP_URL"], backend="rpc://")


@app.task
def add(left: int, right: int) -> int:
    return left + right


if __name__ == "__main__":
    task = app.signature("amqp_tasks.add", (1, 2))
    print(task.delay().get(timeout=120))
