//! Turns the steps of a watch session into a stream.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::Stream;
use tonic::Status;

use super::{Payload, Session, Step, WatchResponse};

/// A session as a stream of responses. While asynchronous work runs, its future owns the session.
pub(super) enum Responses {
    Idle(Box<Session>),
    Working(Pin<Box<dyn Future<Output = Result<Box<Session>, Status>> + Send>>),
    Over,
}

impl Stream for Responses {
    type Item = Result<Payload<WatchResponse>, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            match &mut *self {
                Responses::Over => return Poll::Ready(None),
                Responses::Working(work) => match work.as_mut().poll(context) {
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(Ok(session)) => *self = Responses::Idle(session),
                    Poll::Ready(Err(status)) => {
                        *self = Responses::Over;
                        return Poll::Ready(Some(Err(status)));
                    }
                },
                Responses::Idle(session) => match session.poll_step(context) {
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(Ok(Step::Response(response))) => {
                        return Poll::Ready(Some(Ok(response)));
                    }
                    Poll::Ready(Ok(Step::Work(work))) => {
                        if let Responses::Idle(mut session) =
                            std::mem::replace(&mut *self, Responses::Over)
                        {
                            *self = Responses::Working(Box::pin(async move {
                                session.finish(work).await?;
                                Ok(session)
                            }));
                        }
                    }
                    Poll::Ready(Err(status)) => {
                        *self = Responses::Over;
                        return Poll::Ready(Some(Err(status)));
                    }
                },
            }
        }
    }
}
