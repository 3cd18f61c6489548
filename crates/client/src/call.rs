//! A request that can be sent several times.

pub(crate) mod encoded;

use std::sync::{Mutex, PoisonError};

use futures_util::FutureExt as _;
use prost::Message;
use tonic::{Request, Response, Status};

use crate::proxy::CheckedChannel;
use crate::retry::Attempt;

/// Sends a request again. Hides the kind of the request from the code that connects and retries, which would
/// otherwise be compiled for each kind.
pub(crate) trait Repeat: Sync {
    /// Returns the length of the message in bytes.
    fn size(&self) -> usize;

    /// Sends the message with the metadata of `head`, and keeps the response.
    fn attempt(&self, channel: CheckedChannel, head: Request<()>) -> Attempt<'_>;
}

/// A message, the function that sends it, and its response.
pub(crate) struct Call<M, T, S> {
    message: M,
    send: S,
    answer: Mutex<Option<T>>,
}

impl<M, T, S> Call<M, T, S> {
    pub(crate) fn new(message: M, send: S) -> Call<M, T, S> {
        Call { message, send, answer: Mutex::new(None) }
    }

    /// Returns the response of the last attempt, which has succeeded.
    pub(crate) fn answer(self) -> T {
        self.answer
            .into_inner()
            .unwrap_or_else(PoisonError::into_inner)
            .expect("a successful attempt stores its response")
    }
}

impl<M, T, S, F> Repeat for Call<M, T, S>
where
    M: Message + Clone,
    T: Send,
    S: Fn(CheckedChannel, Request<M>) -> F + Sync,
    F: Future<Output = std::result::Result<Response<T>, Status>> + Send + 'static,
{
    fn size(&self) -> usize {
        self.message.encoded_len()
    }

    fn attempt(&self, channel: CheckedChannel, head: Request<()>) -> Attempt<'_> {
        let request = head.map(|()| self.message.clone());
        let answered = (self.send)(channel, request).map(|answered| {
            let answer = answered?.into_inner();
            *self.answer.lock().unwrap_or_else(PoisonError::into_inner) = Some(answer);
            Ok(())
        });
        Box::pin(answered)
    }
}
