"""Prints the events of a watch with etcd3, as ../watches.rs describes."""

import os

import etcd3

client = etcd3.client(host="127.0.0.1", port=os.environ["KVD_PORT"])
events, _cancel = client.watch_prefix("w/", prev_kv=True, start_revision=int(os.environ["KVD_REVISION"]))
for event in events:
    kind = "DELETE" if isinstance(event, etcd3.events.DeleteEvent) else "PUT"
    fields = b",".join([event.key, event.value, event.prev_value])
    print(f"{kind},{event.mod_revision},{fields.decode()}", flush=True)
