//! Tells open-ended calls, such as watches, that a stopping member has begun to drain their connection.
//!
//! The signal is local to the connection's task, which polls the calls. A call that runs in another task, as
//! on a WebSocket, continues until the member ends all streams.

use tokio::task::futures::TaskLocalFuture;
use tokio_util::sync::CancellationToken;

tokio::task_local! {
    static DRAIN: CancellationToken;
}

/// Runs `connection`, whose open-ended calls end when `drain` is cancelled.
pub fn scope<F: Future>(
    drain: CancellationToken,
    connection: F,
) -> TaskLocalFuture<CancellationToken, F> {
    DRAIN.scope(drain, connection)
}

/// Waits until this task's connection is drained. Never returns in a task without a connection.
pub async fn wait() {
    DRAIN.try_with(CancellationToken::clone).unwrap_or_default().cancelled_owned().await;
}
