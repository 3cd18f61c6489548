// Prints the events of a watch with etcd3, as ../watches.rs describes.

import { Etcd3 } from "etcd3";

const client = new Etcd3({ hosts: `127.0.0.1:${process.env.KVD_PORT}` });
const watcher = client.watch().prefix("w/").withPreviousKV().startRevision(process.env.KVD_REVISION).watcher();
for (const type of ["put", "delete"]) {
  watcher.on(type, (kv, previous) => {
    console.log([type.toUpperCase(), kv.mod_revision, kv.key, kv.value, previous?.value].join(","));
  });
}
watcher.on("disconnected", (error) => {
  throw error;
});
