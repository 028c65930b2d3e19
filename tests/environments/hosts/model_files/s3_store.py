"""SeaweedFS on the loopback address, behind a relay that counts its responses and can interrupt or damage them."""

import contextlib
import hashlib
import json
import math
import select
import socket
import socketserver
import threading
from pathlib import Path

import botocore.config
import botocore.exceptions
import botocore.session
from kit import HOST, ROOT, Sandbox, free_port

WEED = ROOT / "target/seaweedfs-env/bin/weed"
NODE_KEYS = {"AWS_ACCESS_KEY_ID": "id-of-the-node", "AWS_SECRET_ACCESS_KEY": "key-of-the-node"}
TEAM_KEYS = {"AWS_ACCESS_KEY_ID": "id-of-the-team", "AWS_SECRET_ACCESS_KEY": "key-of-the-team"}


class Relay(socketserver.ThreadingTCPServer):
    daemon_threads, request_queue_size = True, 64

    def __init__(self, target):
        super().__init__(("127.0.0.1", 0), None)
        self.target, self.url = target, f"http://127.0.0.1:{self.server_address[1]}"
        self.reset()
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def reset(self):
        self.requests, self.sent = bytearray(), 0
        #: Values of `sent` after which responses stall, a connection breaks, and a byte changes.
        self.hold_at = self.cut_at = self.damage_at = math.inf

    def finish_request(self, client, _address):
        is_counted = True
        with socket.create_connection(self.target) as store, contextlib.suppress(OSError):
            while True:
                source = select.select([client, store] if self.sent < self.hold_at else [client], [], [])[0][0]
                if not (data := source.recv(1 << 16)):
                    return
                if source is client:
                    self.requests += data
                    # The downloader reads only the head of this response.
                    is_counted = b"partNumber=" not in data
                    store.sendall(data)
                    continue
                self.sent += len(data) * is_counted
                if self.sent > self.cut_at:
                    self.cut_at = math.inf
                    return
                if self.sent > self.damage_at:
                    self.damage_at, data = math.inf, data[:-1] + bytes([data[-1] ^ 1])
                client.sendall(data)

    def __exit__(self, *_error):
        self.shutdown()
        self.server_close()


class Store:
    """Has the buckets `models` and `public`. Only the second one needs no keys."""

    def __init__(self, relay):
        self.relay = relay
        #: With these variables, botocore contacts neither AWS nor a metadata service.
        self.env = {"AWS_ENDPOINT_URL": relay.url, "AWS_EC2_METADATA_DISABLED": "true", "no_proxy": "*"}
        self.client = botocore.session.Session().create_client(
            "s3",
            "us-east-1",
            endpoint_url="http://{}:{}".format(*relay.target),
            config=botocore.config.Config(proxies={}, retries={"total_max_attempts": 1}, defaults_mode="legacy"),
            **{name.lower(): value for name, value in TEAM_KEYS.items()},
        )

    def put(self, key, content, bucket="models"):
        """Uploads bytes, or an iterable of parts. Returns the SHA-256."""
        where, digest, parts = {"Bucket": bucket, "Key": key}, hashlib.sha256(), []
        if isinstance(content, bytes):
            self.client.put_object(Body=content, **where)
            return hashlib.sha256(content).hexdigest()
        where["UploadId"] = self.client.create_multipart_upload(**where)["UploadId"]
        for number, part in enumerate(content, 1):
            digest.update(part)
            etag = self.client.upload_part(Body=part, PartNumber=number, **where)["ETag"]
            parts.append({"PartNumber": number, "ETag": etag})
        self.client.complete_multipart_upload(MultipartUpload={"Parts": parts}, **where)
        return digest.hexdigest()


@contextlib.contextmanager
def run_store():
    assert WEED.exists(), f"{WEED} is missing: run `make test-hosts`"
    identities = [{"name": "anonymous", "actions": ["Read:public", "List:public"]}]
    for name, key in (NODE_KEYS.values(), TEAM_KEYS.values()):
        identities.append({"name": name, "actions": ["Admin"], "credentials": [{"accessKey": name, "secretKey": key}]})
    names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    # The ports must be unique on this machine, because the server names sockets in /tmp after them.
    ports = {name: free_port() for name in names}
    flags = [f"-ip={HOST}", f"-ip.bind={HOST}", *(f"-{name}={port}" for name, port in ports.items())]
    flags += ["-master.telemetry=false", "-master.peers=none", "-master.volumeSizeLimitMB=2048", "-volume.max=100"]
    flags += ["-dir=.", "-volume.minFreeSpace=0", "-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]
    flags += ["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]
    with Sandbox(inherit=False) as sandbox, Relay((HOST, ports["s3.port"])) as relay:
        (sandbox.directory / "s3.json").write_text(json.dumps({"identities": identities}))
        store, errors = Store(relay), (botocore.exceptions.BotoCoreError, botocore.exceptions.ClientError)
        with sandbox.spawn("store", WEED, "server", *flags, env=store.env):
            sandbox.wait_until(store.client.list_buckets, "SeaweedFS", ignore=errors)
            for bucket in ("models", "public"):
                store.client.create_bucket(Bucket=bucket)
            sandbox.wait_until(lambda: store.put("ready", b"yes"), "a volume", ignore=errors)
            yield store
        for name, port in ports.items():
            Path(f"/tmp/seaweedfs-{name.split('.')[0]}-grpc-{port}.sock").unlink(missing_ok=True)
