//! Sends one HTTP/1.1 request over a connection of its own. `kvd` and `kvctl` use it too.

use std::error::Error;
use std::io;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::task::AbortOnDropHandle;

use crate::duplex::Duplex;

/// The unread body of a response. Dropping it closes the connection.
#[derive(Debug)]
pub struct Body {
    incoming: Incoming,
    _connection: AbortOnDropHandle<hyper::Result<()>>,
}

/// Sends `request`, and returns when the headers of the response have arrived. Has no time limit.
///
/// Fails if the connection fails, or the response is not HTTP.
pub async fn send(
    connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<Bytes>,
) -> io::Result<Response<Body>> {
    let connection: Box<dyn Duplex> = Box::new(connection);
    let (mut sender, driver) = hyper::client::conn::http1::handshake(TokioIo::new(connection))
        .await
        .map_err(|error| with_causes(&error))?;
    let mut driver = AbortOnDropHandle::new(tokio::spawn(driver));
    match sender.send_request(request.map(Full::new)).await {
        Ok(response) => Ok(response.map(|incoming| Body { incoming, _connection: driver })),
        // The connection ended before it took the request, and has the reason.
        Err(error) if error.is_canceled() => {
            drop(sender);
            let reason = (&mut driver).await.ok().and_then(Result::err);
            Err(with_causes(&reason.unwrap_or(error)))
        }
        Err(error) => Err(with_causes(&error)),
    }
}

impl Body {
    /// Reads the whole body.
    ///
    /// Fails if the connection fails, or the body is longer than `bytes_max`.
    pub async fn read(self, bytes_max: usize) -> io::Result<Bytes> {
        let body = Limited::new(self.incoming, bytes_max);
        Ok(body.collect().await.map_err(|error| with_causes(&*error))?.to_bytes())
    }
}

/// Joins an error and its causes, because hyper's own text says little.
fn with_causes(error: &(dyn Error + 'static)) -> io::Error {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    let texts: Vec<String> = causes.map(ToString::to_string).collect();
    io::Error::other(texts.join(": "))
}
