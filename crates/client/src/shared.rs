//! Settings that a client shares with its clones and that can change while they live: endpoints,
//! TLS and the user.
//!
//! A change replaces the connections. Requests and streams that have begun keep the old ones.

use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use crate::channel::{Balancer, DialOptions};
use crate::endpoint::Endpoint;
use crate::error::Result;
use crate::login::{Authenticator, Credentials};

#[derive(Debug)]
pub(crate) struct Shared {
    current: RwLock<Current>,
    pub(crate) lists: EndpointList,
}

/// The settings of the next request.
#[derive(Clone, Debug)]
pub(crate) struct Current {
    pub(crate) balancer: Arc<Balancer>,
    pub(crate) authenticator: Arc<Authenticator>,
    pub(crate) dial: Arc<DialOptions>,
}

impl Shared {
    pub(crate) fn new(
        endpoints: Vec<Endpoint>,
        dial: DialOptions,
        credentials: Option<Credentials>,
    ) -> Result<Self> {
        let lists = EndpointList::new(&endpoints);
        let current = Current {
            balancer: Arc::new(Balancer::new(endpoints, &dial)?),
            authenticator: Arc::new(Authenticator::new(credentials)),
            dial: Arc::new(dial),
        };
        Ok(Shared { current: RwLock::new(current), lists })
    }

    pub(crate) fn current(&self) -> Current {
        // A value is whole whenever the lock is free.
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn endpoints(&self) -> &[String] {
        self.lists.last()
    }

    pub(crate) fn change(&self, change: impl FnOnce(&mut Current) -> Result<()>) -> Result<()> {
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        change(&mut current)
    }
}

/// The lists of endpoints that were given, oldest first. Old lists are kept, because
/// [`crate::Client::endpoints`] lends them.
#[derive(Debug)]
pub(crate) struct EndpointList {
    texts: Vec<String>,
    next: OnceLock<Box<EndpointList>>,
}

impl EndpointList {
    fn new(endpoints: &[Endpoint]) -> Self {
        let texts = endpoints.iter().map(|one| one.as_str().to_owned());
        EndpointList { texts: texts.collect(), next: OnceLock::new() }
    }

    fn last(&self) -> &[String] {
        &self.tail().texts
    }

    fn tail(&self) -> &Self {
        let mut tail = self;
        while let Some(next) = tail.next.get() {
            tail = next;
        }
        tail
    }

    /// Adds a list. The caller holds the lock of the settings.
    pub(crate) fn append(&self, endpoints: &[Endpoint]) {
        let added = Box::new(EndpointList::new(endpoints));
        if added.texts != self.last() {
            self.tail().next.get_or_init(|| added);
        }
    }
}

impl Drop for EndpointList {
    /// Frees the lists in a loop, because recursion could overflow the stack.
    fn drop(&mut self) {
        let mut next = self.next.take();
        while let Some(mut one) = next {
            next = one.next.take();
        }
    }
}
