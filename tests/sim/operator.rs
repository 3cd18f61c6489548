//! The commands of `kvctl follow`. Simulated members have no gateway, so a port of its own takes them: a byte
//! in, the outcome as JSON out.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use kvd_api::follow::millis;
use kvd_api::pb::kvdpb::TakeOverRequest;
use kvd_server::features::Features;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::net::{Listener, Socket};

/// Time for which no client may have used the old cluster before a take-over.
pub const QUIET_FOR: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, Debug)]
pub enum Command {
    /// Changes nothing.
    Look,
    TakeOver,
    /// Takes over without the checks.
    Force,
    GiveBack,
}

const COMMANDS: [Command; 4] =
    [Command::Look, Command::TakeOver, Command::Force, Command::GiveBack];

/// The phase after a command, and the revision of the last take-over.
pub type Standing = (i32, i64);

/// Sends a command and waits for its outcome.
///
/// Errors: the member refuses it or dies.
pub async fn send(mut socket: Socket, command: Command) -> Result<Standing> {
    socket.write_u8(command as u8).await?;
    let mut answer = Vec::new();
    socket.read_to_end(&mut answer).await?;
    serde_json::from_slice::<Result<Standing, String>>(&answer)?.map_err(|reason| anyhow!(reason))
}

/// Answers commands forever.
pub async fn serve(listener: Arc<Listener>, features: Arc<Features>) {
    loop {
        let mut socket = listener.accept().await;
        let features = Arc::clone(&features);
        tokio::spawn(async move {
            let command = COMMANDS[usize::from(socket.read_u8().await?)];
            let outcome = carry_out(&features, command).await.map_err(|error| error.to_string());
            socket.write_all(&serde_json::to_vec(&outcome)?).await
        });
    }
}

async fn carry_out(features: &Features, command: Command) -> Result<Standing> {
    match command {
        Command::Look => features.member.read_barrier().await?,
        Command::GiveBack => kvd_migration::give_back(&features.migration).await?,
        Command::TakeOver | Command::Force => {
            let force = matches!(command, Command::Force);
            let request = TakeOverRequest {
                force,
                is_old_lost: false,
                quiet_for_ms: Some(millis(QUIET_FOR)),
            };
            kvd_migration::take_over(Arc::clone(&features.migration), request).await?;
        }
    }
    let state = features.migration.following.state();
    Ok((state.phase, state.revision))
}
