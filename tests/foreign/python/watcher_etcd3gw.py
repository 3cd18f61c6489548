"""Prints the events of a watch with etcd3gw, as ../watches.rs describes."""

import base64
import os

import etcd3gw

client = etcd3gw.client(host="127.0.0.1", port=int(os.environ["KVD_PORT"]), api_path="/v3/")
events, _cancel = client.watch_prefix("w/", prev_kv=True, start_revision=int(os.environ["KVD_REVISION"]))
for event in events:
    kv = event["kv"]
    # The library does not decode the previous pair.
    previous = base64.b64decode(event.get("prev_kv", {}).get("value", ""))
    fields = b",".join([kv["key"], kv.get("value", b""), previous])
    print(f"{event.get('type', 'PUT')},{kv['mod_revision']},{fields.decode()}", flush=True)
