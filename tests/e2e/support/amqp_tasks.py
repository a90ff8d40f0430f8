"""The Celery application of `test_amqp_clients.py`. AMQP_QUEUE selects the kind of its queue."""

import os
import sys

import celery
import kombu

app = celery.Celery("amqp_tasks", broker=os.environ["AMQP_URL"], backend="rpc://")
if os.environ.get("AMQP_QUEUE") == "quorum":
    # With such a queue, a countdown passes through a chain of queues with a TTL.
    queue = kombu.Queue(
        "celery", kombu.Exchange("tasks", "topic"), "celery", queue_arguments={"x-queue-type": "quorum"}
    )
    app.conf.update(task_queues=[queue], broker_transport_options={"confirm_publish": True})
elif os.environ.get("AMQP_QUEUE") == "priorities":
    app.conf.update(task_queue_max_priority=10)

seen: list[int] = []


@app.task
def add(left: int, right: int) -> int:
    return left + right


@app.task
def note(number: int) -> list[int]:
    seen.append(number)
    return seen


@app.task(bind=True)
def insist(task: celery.Task) -> int:
    """Succeeds with its fourth run. Each retry passes through two queues with a TTL."""
    if task.request.retries < 3:
        raise task.retry(countdown=3)
    return int(task.request.retries) + 1


if __name__ == "__main__":
    if os.environ.get("AMQP_QUEUE") == "priorities":
        results = [app.send_task("amqp_tasks.note", (number,), priority=number) for number in (1, 9, 5)]
        print(results[0].get(timeout=240))
    elif sys.argv[1:] == ["insist"]:
        print(app.signature("amqp_tasks.insist").apply_async().get(timeout=120))
    else:
        countdown = int(sys.argv[1]) if sys.argv[1:] else None
        print(app.signature("amqp_tasks.add", (1, 2)).apply_async(countdown=countdown).get(timeout=120))
