//! Writes to the v2 tree: set, create, update, compareAndSwap, delete, compareAndDelete and expire.

use bytes::Bytes;
use kvd_api::error::WireError;
use kvd_api::pb::kvdcommandpb::v2_reply::Outcome as ReplyOutcome;
use kvd_api::pb::kvdcommandpb::v2_request::Method;
use kvd_api::pb::kvdcommandpb::{LeaseRecord, V2Event, V2Node, V2Reply, V2Request};
use kvd_mvcc::{Store, WriteTxn, Writer};
use kvd_telemetry::metrics::Metrics;
use kvd_telemetry::metrics::v2::OperationKind;
use prost::Message;

use super::tree::{self, Refusal, code, refused};
use super::{events, keys};
use crate::apply::lease;
use crate::apply::outcome::{Applied, Outcome};
use crate::apply::size::Workload;
use crate::leases::Leases;

/// Adds what a request touches to `work`. Returns true if the total is small enough for the current thread.
pub(in crate::apply) fn is_small(store: &Store, request: &V2Request, work: &mut Workload) -> bool {
    // Deleting a directory may visit every node below it.
    if request.method() == Method::Delete && (request.dir || request.recursive) {
        return false;
    }
    let path = keys::clean(&request.path);
    let mut nodes = tree::ancestors(&path).chain([path.clone()]);
    // The event takes two more keys.
    work.add(2, request.encoded_len() as u64)
        && nodes.all(|node| {
            work.add(0, node.len() as u64) && work.keys(store, &keys::node_key(&node), &[], true)
        })
}

/// Applies a request as [`apply`] does, and counts it for `/v2/stats/store`.
pub(in crate::apply) fn apply_counted(
    writer: &mut Writer,
    leases: &Leases,
    metrics: &Metrics,
    request: V2Request,
) -> Outcome<Applied> {
    let kind = OperationKind::of_write(&request);
    let applied = apply(writer, leases, request)?;
    if let Applied::V2(reply) = &applied {
        let succeeded =
            matches!(reply.outcome, Some(kvd_api::pb::kvdcommandpb::v2_reply::Outcome::Event(_)));
        metrics.v2.count_operation(kind, succeeded);
    }
    Ok(applied)
}

/// Applies a v2 request in one revision. A v2 error, such as "key not found", is returned inside the
/// [`V2Reply`].
///
/// Fails with [`WireError::LeaseAlreadyExists`] if the proposer must retry with another lease ID.
fn apply(writer: &mut Writer, leases: &Leases, request: V2Request) -> Outcome<Applied> {
    if request.ttl.is_some() && leases.contains(request.lease) {
        return Err(WireError::LeaseAlreadyExists.into());
    }
    let lease = request.lease;
    let ttl = request.ttl.unwrap_or_default();
    let mut txn = writer.txn();
    let action = Action { txn: &mut txn, request };
    let outcome = match action.run() {
        Ok(event) => ReplyOutcome::Event(event),
        Err(Refusal::Refused(error)) => ReplyOutcome::Error(error),
        Err(Refusal::Store(error)) => return Err(error.into()),
    };
    let is_granted = txn.lease_changes().iter().any(|change| change.to != 0);
    let grant = is_granted.then_some(LeaseRecord { id: lease, ttl, remaining_ttl: 0 });
    if let Some(grant) = &grant {
        leases.grant(grant.id, grant.ttl);
    }
    let ended = detach(&txn, leases);
    let index = txn.end();
    if let Some(grant) = &grant {
        lease::store(writer, grant);
    }
    for id in ended {
        lease::forget(writer, leases, id);
    }
    Ok(Applied::V2(V2Reply { outcome: Some(outcome), index: unsigned(index) }))
}

/// Deletes the v2 node whose TTL has run out, with everything below it, and records an `expire` event.
pub(in crate::apply) fn expire(txn: &mut WriteTxn<'_>, key: &Bytes) -> Outcome<()> {
    let Some(path) = keys::node_path(key) else {
        txn.delete_range(key, &[], false)?;
        return Ok(());
    };
    let Some(node) = tree::find(txn, &path)? else {
        return Ok(());
    };
    let event = V2Event {
        action: "expire".to_owned(),
        node: Some(removed(&node, unsigned(txn.main()))),
        // Describe the node as of its expiration time, so that its TTL is 0.
        prev_node: Some(tree::describe(&node, node.expiration)),
        refresh: false,
    };
    remove(txn, &node)?;
    events::record(txn, &event)?;
    Ok(())
}

/// Updates `leases` with the keys that `txn` attached or detached. Each v2 node with a TTL has a lease of its
/// own. Returns the IDs of such leases that are no longer used, which the caller must remove.
pub(in crate::apply) fn detach(txn: &WriteTxn<'_>, leases: &Leases) -> Vec<i64> {
    leases.change(txn.lease_changes());
    txn.lease_changes()
        .iter()
        .filter(|change| change.from != 0 && keys::is_reserved(&change.key))
        .map(|change| change.from)
        .collect()
}

/// Describes a node that was deleted at `index`, as v2 events report it: without its value or TTL.
fn removed(node: &V2Node, index: u64) -> V2Node {
    V2Node {
        key: node.key.clone(),
        dir: node.dir,
        modified_index: index,
        created_index: node.created_index,
        ..V2Node::default()
    }
}

/// Deletes a node and all nodes below it.
fn remove(txn: &mut WriteTxn<'_>, node: &V2Node) -> Result<(), kvd_mvcc::Error> {
    txn.delete_range(&keys::node_key(&node.key), &[], false)?;
    if node.dir {
        for levels in 1.. {
            let (key, range_end) = keys::below(&node.key, levels);
            if txn.delete_range(&key, &range_end, false)?.0 == 0 {
                break;
            }
        }
    }
    Ok(())
}

fn unsigned(revision: i64) -> u64 {
    u64::try_from(revision).unwrap_or(0)
}

struct Action<'a, 'w> {
    txn: &'a mut WriteTxn<'w>,
    request: V2Request,
}

impl Action<'_, '_> {
    /// Selects the v2 action from the request's method and options, as etcd does, and runs it. A rejected
    /// action writes nothing.
    fn run(mut self) -> Result<V2Event, Refusal> {
        let request = &self.request;
        let path = keys::clean(&request.path);
        let compares = request.prev_index != 0 || !request.prev_value.is_empty();
        let event = match Method::try_from(request.method).unwrap_or(Method::Put) {
            Method::Post => {
                let name = format!("{:020}", self.txn.main());
                self.create("create", keys::join(&path, name.as_bytes()), false)?
            }
            Method::Put => match request.prev_exist {
                Some(false) => self.create("create", path, false)?,
                Some(true) if !compares => self.update(path)?,
                None if !compares => self.set(path)?,
                Some(true) | None => self.compare_and_swap(path)?,
            },
            Method::Delete if compares => self.compare_and_delete(&path)?,
            Method::Delete => self.delete(&path)?,
        };
        events::record(self.txn, &event)?;
        Ok(event)
    }

    fn index(&self) -> u64 {
        unsigned(self.txn.main())
    }

    fn now(&self) -> i64 {
        self.request.now
    }

    /// Writes a node with the request's TTL, and returns the node as the response shows it.
    fn put(&mut self, path: Bytes, mut node: V2Node) -> Result<V2Node, Refusal> {
        node.expiration = match self.request.ttl {
            Some(ttl) => {
                let nanos = ttl.saturating_mul(1_000_000_000);
                self.now().saturating_add(nanos)
            }
            None => 0,
        };
        let lease = self.request.ttl.map_or(0, |_| self.request.lease);
        node.key = Bytes::new();
        let record = node.encode_to_vec().into();
        self.txn.put(keys::node_key(&path), record, lease)?;
        node.key = path;
        Ok(tree::describe(&node, self.now()))
    }

    fn set(&mut self, path: Bytes) -> Result<V2Event, Refusal> {
        if self.request.refresh {
            // A v2 refresh resets only the TTL, so the node must exist and its value is reused.
            let node = tree::look_up(self.txn, &path)?;
            self.request.value = node.value;
        }
        self.create("set", path, true)
    }

    /// Creates a node and the missing directories above it.
    fn create(&mut self, action: &str, path: Bytes, replace: bool) -> Result<V2Event, Refusal> {
        if path.is_empty() {
            return Err(refused(code::ROOT_READ_ONLY, "/"));
        }
        let missing = self.missing_directories(&path)?;
        let existing = if missing.is_empty() { tree::find(self.txn, &path)? } else { None };
        match &existing {
            Some(_) if !replace => return Err(refused(code::NODE_EXIST, path)),
            Some(existing) if existing.dir => return Err(refused(code::NOT_FILE, path)),
            Some(_) | None => {}
        }
        let index = self.index();
        let node = V2Node { modified_index: index, created_index: index, ..V2Node::default() };
        for directory in missing {
            let record = V2Node { dir: true, ..node.clone() }.encode_to_vec().into();
            self.txn.put(keys::node_key(&directory), record, 0)?;
        }
        let dir = self.request.dir;
        let value = if dir { Bytes::new() } else { self.request.value.clone() };
        let node = self.put(path, V2Node { dir, value, ..node })?;
        Ok(V2Event {
            action: action.to_owned(),
            node: Some(node),
            prev_node: existing.map(|existing| tree::describe(&existing, self.now())),
            refresh: replace && self.request.refresh,
        })
    }

    /// Returns the ancestors of `path` that do not exist, outermost first. Fails if an ancestor is a file.
    fn missing_directories(&self, path: &Bytes) -> Result<Vec<Bytes>, Refusal> {
        if let Some(parent) = keys::parent(path)
            && let Some(parent) = tree::find(self.txn, &parent)?
            && parent.dir
        {
            return Ok(Vec::new());
        }
        let mut missing = Vec::new();
        for ancestor in tree::ancestors(path) {
            // Skip the lookup once an ancestor is missing, because nothing can exist below it.
            let node = if missing.is_empty() { tree::find(self.txn, &ancestor)? } else { None };
            match node {
                Some(node) if node.dir => {}
                Some(_) => return Err(refused(code::NOT_DIR, ancestor)),
                None => missing.push(ancestor),
            }
        }
        Ok(missing)
    }

    /// Sets the value or TTL of an existing node. A directory has only a TTL.
    fn update(&mut self, path: Bytes) -> Result<V2Event, Refusal> {
        if path.is_empty() {
            return Err(refused(code::ROOT_READ_ONLY, "/"));
        }
        let node = tree::look_up(self.txn, &path)?;
        if node.dir && !self.request.value.is_empty() {
            return Err(refused(code::NOT_FILE, path));
        }
        self.replace("update", path, node)
    }

    fn compare_and_swap(&mut self, path: Bytes) -> Result<V2Event, Refusal> {
        if path.is_empty() {
            return Err(refused(code::ROOT_READ_ONLY, "/"));
        }
        let node = self.compared(&path)?;
        self.replace("compareAndSwap", path, node)
    }

    /// Overwrites an existing node with the request's value and TTL, keeping its `createdIndex`.
    fn replace(&mut self, action: &str, path: Bytes, previous: V2Node) -> Result<V2Event, Refusal> {
        let mut node = previous.clone();
        if !node.dir {
            // As in etcd, the modified index of a directory does not change.
            node.modified_index = self.index();
            if !self.request.refresh {
                node.value = self.request.value.clone();
            }
        }
        let mut node = self.put(path, node)?;
        node.modified_index = self.index();
        Ok(V2Event {
            action: action.to_owned(),
            node: Some(node),
            prev_node: Some(tree::describe(&previous, self.now())),
            refresh: self.request.refresh,
        })
    }

    fn delete(&mut self, path: &Bytes) -> Result<V2Event, Refusal> {
        if path.is_empty() {
            return Err(refused(code::ROOT_READ_ONLY, "/"));
        }
        let V2Request { dir, recursive, .. } = self.request;
        let node = tree::look_up(self.txn, path)?;
        if node.dir && !dir && !recursive {
            return Err(refused(code::NOT_FILE, path.clone()));
        }
        if node.dir && !recursive && !tree::is_empty(self.txn, path)? {
            return Err(refused(code::DIR_NOT_EMPTY, path.clone()));
        }
        self.remove("delete", &node)
    }

    fn compare_and_delete(&mut self, path: &Bytes) -> Result<V2Event, Refusal> {
        let node = self.compared(path)?;
        self.remove("compareAndDelete", &node)
    }

    fn remove(&mut self, action: &str, node: &V2Node) -> Result<V2Event, Refusal> {
        remove(self.txn, node)?;
        Ok(V2Event {
            action: action.to_owned(),
            node: Some(removed(node, self.index())),
            prev_node: Some(tree::describe(node, self.now())),
            refresh: false,
        })
    }

    /// Returns the file at `path` if it matches the request's `prevValue` and `prevIndex`, or else a v2
    /// error.
    fn compared(&self, path: &Bytes) -> Result<V2Node, Refusal> {
        let node = tree::look_up(self.txn, path)?;
        if node.dir {
            return Err(refused(code::NOT_FILE, path.clone()));
        }
        let V2Request { prev_index: wanted_index, prev_value: wanted, .. } = &self.request;
        let is_index = *wanted_index == 0 || *wanted_index == node.modified_index;
        let is_value = wanted.is_empty() || *wanted == node.value;
        let index = format!("[{wanted_index} != {}]", node.modified_index);
        let value = [b"[", &wanted[..], b" != ", &node.value[..], b"]"].concat();
        let cause = match (is_value, is_index) {
            (true, true) => return Ok(node),
            (true, false) => index.into_bytes(),
            (false, true) => value,
            (false, false) => [&value[..], b" ", index.as_bytes()].concat(),
        };
        Err(refused(code::TEST_FAILED, cause))
    }
}
