"""Serves moto's SNS and SQS on loopback for one test, with injected faults and the limits that moto does not check.

Prints its port. For each line of input, it then switches to the fault named there, if any, and prints its counters as
JSON. Exits at the end of the input.

| Fault        | Effect                                                                                    |
| ------------ | ----------------------------------------------------------------------------------------- |
| none         |                                                                                           |
| down         | Closes the connection of every request                                                    |
| lose-replies | Stores a publish, and then closes the connection                                          |
| throttle     | Fails every publish with a throttling error                                               |
| no-listing   | Fails every `ListSubscriptionsByTopic` with a throttling error                            |
| expire       | Fails every request with `ExpiredToken`                                                   |
| wrong-key    | Fails every request with `SignatureDoesNotMatch`, and quotes a session token like AWS     |
| fail-entries | Lists an entry as failed if its body contains `fail:CODE`                                 |
| step-clock   | Stops the clock. Each extension of a visibility timeout first advances it by half of that |
"""

import json
import os
import re
import sys
import threading
import time
from collections import Counter
from functools import lru_cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs

from moto.core.exceptions import ServiceException
from moto.moto_server.werkzeug_app import DomainDispatcherApplication, create_backend_app
from moto.sns import models as sns
from moto.sqs import models as sqs
from werkzeug.test import Client

PUBLISHES = {"PublishBatch", "SendMessageBatch"}
# The limits in the API reference of SendMessage.
VALID_ID = re.compile(r"[!-~]{1,128}")
INVALID_CHARACTER = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")

moto = Client(DomainDispatcherApplication(create_backend_app))
# moto can lose a message that is sent during a delete, so requests run one at a time.
lock = threading.Condition()
fault = "none"
now_millis = 0.0
calls = Counter()
deduplication_ids = []


def fail(code, message):
    raise type(code, (ServiceException,), {"code": code})(message)


def check_entries(entries, body_field):
    """Returns the entries to store, and the results of the others."""
    groups = [entry["MessageGroupId"] for entry in entries]
    ids = [entry["MessageDeduplicationId"] for entry in entries]
    for is_valid, problem in [
        (all(VALID_ID.fullmatch(value) for value in groups + ids), "invalid group or deduplication ID"),
        (all(len(entry.get("MessageAttributes", ())) <= 10 for entry in entries), "more than 10 attributes"),
        (not any(INVALID_CHARACTER.search(entry[body_field]) for entry in entries), "invalid character"),
        # AWS allows this, but a partial failure could then reorder the group.
        (len(set(groups)) == len(groups), "two entries of one group"),
    ]:
        if not is_valid:
            print(f"emulator: {problem}", file=sys.stderr)
            fail("ValidationException", problem)
    deduplication_ids.extend(ids)
    accepted, failed = [], []
    for entry in entries:
        if fault == "fail-entries" and (found := re.search(r"fail:(\w+)", entry[body_field])):
            failed.append({"Id": entry["Id"], "Code": found[1], "Message": "injected", "SenderFault": True})
        else:
            accepted.append(entry)
    return accepted, failed


def publish_batch(self, topic_arn, publish_batch_request_entries, original=sns.SNSBackend.publish_batch):
    if sum(len(entry["Message"].encode()) for entry in publish_batch_request_entries) > sns.MAXIMUM_MESSAGE_LENGTH:
        fail("BatchRequestTooLong", "the messages exceed the limit")
    accepted, failed = check_entries(publish_batch_request_entries, "Message")
    successful, more = original(self, topic_arn, accepted)
    return successful, failed + more


def send_message_batch(self, queue_name, entries, original=sqs.SQSBackend.send_message_batch):
    accepted, failed = check_entries(list(entries.values()), "MessageBody")
    successful, more = original(self, queue_name, {entry["Id"]: entry for entry in accepted})
    return successful, failed + more


def receive_message(self, queue_name, count, _wait, *args, original=sqs.SQSBackend.receive_message):
    # moto notices expired timeouts one message at a time, and would redeliver only the last message of a group.
    queue = self.get_queue(queue_name)
    queue.pending_messages.difference_update([message for message in queue.pending_messages if message.visible])
    # moto's long poll does not notice changes to the blocked groups, so `Handler` repeats a short one.
    return original(self, queue_name, count, 0, *args)


def set_queue_attributes(self, queue_name, attributes, original=sqs.SQSBackend.set_queue_attributes):
    # moto would remove the access policy whenever another attribute is set.
    return original(self, queue_name, {"Policy": self.get_queue(queue_name).policy, **attributes})


sns.SNSBackend.publish_batch = publish_batch
sqs.SQSBackend.send_message_batch = send_message_batch
sqs.SQSBackend.receive_message = receive_message
sqs.SQSBackend.set_queue_attributes = set_queue_attributes
# Time passes only between requests, so that the timeouts of one request end together.
sqs.unix_time_millis = lambda: now_millis
# moto would count the whole queue several times for each message. Once per request is enough.
attributes_at = lru_cache(lambda queue, _time, original=sqs.Queue.attributes.fget: original(queue))
sqs.Queue.attributes = property(lambda queue: attributes_at(queue, now_millis))


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        # SQS uses JSON, and SNS uses forms and XML.
        target = self.headers["X-Amz-Target"]
        action = target.rpartition(".")[2] if target else parse_qs(body.decode())["Action"][0]
        with lock:
            response = self.execute(action, json.loads(body) if target else None, body)
        if response is None:
            self.close_connection = True
            return
        status, headers, content = response
        self.send_response(status)
        for name, value in headers:
            if name.lower() not in ("content-length", "date", "server"):
                self.send_header(name, value)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def execute(self, action, parameters, body):
        """Returns the status, headers and body of the response, or `None` to close the connection."""
        global now_millis
        calls[action] += 1
        if fault == "expire":
            return error("ExpiredToken", is_json=parameters is not None)
        if fault == "wrong-key":
            message = "injected\n\nPOST\n/\n\nx-amz-security-token:secret-token\n"
            return error("SignatureDoesNotMatch", is_json=parameters is not None, message=message)
        if fault == "throttle" and action in PUBLISHES:
            return error("ThrottlingException", is_json=parameters is not None)
        if fault == "no-listing" and action == "ListSubscriptionsByTopic":
            return error("Throttling", is_json=False)
        if fault == "step-clock" and action == "ChangeMessageVisibilityBatch":
            now_millis += parameters["Entries"][0]["VisibilityTimeout"] * 500
        deadline = time.monotonic() + (parameters or {}).get("WaitTimeSeconds", 0)
        while fault != "down":
            now_millis = max(now_millis + 1, 0 if fault == "step-clock" else time.time() * 1000)
            response = moto.post(self.path, headers=list(self.headers.items()), data=body)
            if action != "ReceiveMessage" or response.status_code != 200:
                lock.notify_all()
            elif b"ReceiptHandle" not in response.data and time.monotonic() < deadline:
                lock.wait(0.5)
                continue
            if fault == "lose-replies" and action in PUBLISHES:
                return None
            return response.status_code, list(response.headers), response.data
        return None

    def log_message(self, *_):
        pass


def error(code, is_json, message="injected"):
    if is_json:
        return 400, [], json.dumps({"__type": code, "message": message}).encode()
    details = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>"
    return 400, [], f"<ErrorResponse>{details}</ErrorResponse>".encode()


class Server(ThreadingHTTPServer):
    request_queue_size = 256

    def handle_error(self, request, client_address):
        # Clients abandon long polls, and some are killed.
        if not isinstance(sys.exc_info()[1], ConnectionError):
            super().handle_error(request, client_address)


server = Server(("127.0.0.1", 0), Handler)
threading.Thread(target=server.serve_forever, daemon=True).start()
print(server.server_port, flush=True)
for line in sys.stdin:
    with lock:
        fault = line.strip() or fault
        print(json.dumps({"calls": calls, "deduplication_ids": deduplication_ids}), flush=True)
os._exit(0)
