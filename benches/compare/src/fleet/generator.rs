//! A process that runs a part of the fleet.
//!
//! It prints an empty line once its applications are registered. When its standard input closes, it changes
//! the configuration, prints its [`Tally`] as JSON and exits.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use kvd_api::pb::etcdserverpb::AuthenticateRequest;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use tokio::runtime::Builder;
use tokio::task::{LocalSet, spawn_blocking};
use tokio::time::timeout;

use super::application::{Application, Tally};
use super::client::{Client, Tls};
use crate::secure::{self, PASSWORD};

const REGISTRATIONS_AT_ONCE: usize = 32;
/// Time for the change of the configuration to reach every watch.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// The configuration of one process.
#[derive(Deserialize, Serialize)]
pub(super) struct Plan {
    pub addresses: Vec<String>,
    /// The folder with the certificates. `None` without TLS.
    pub certificates: Option<PathBuf>,
    /// The number of users that the applications share. `None` without passwords.
    pub users: Option<usize>,
    pub applications: Range<usize>,
}

/// Follows `plan`, which is a [`Plan`] as JSON.
pub fn run(plan: &str) -> Result<()> {
    let plan: Plan = serde_json::from_str(plan)?;
    let maximum = getrlimit(Resource::Nofile).maximum;
    let needed = (plan.applications.len() * plan.addresses.len() + 100) as u64;
    ensure!(
        maximum.is_none_or(|it| it >= needed),
        "the fleet needs {needed} file descriptors: raise ulimit -Hn"
    );
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let identity = plan
        .certificates
        .as_deref()
        .map(|folder| secure::load_identity(folder, "h2"))
        .transpose()?;
    let handshakes = Builder::new_multi_thread().worker_threads(1).build()?;
    let tls = identity.map(|identity| Tls {
        identity: identity.without_resumption(),
        handshakes: handshakes.handle().clone(),
    });
    let runtime = Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, generate(plan, tls))
}

async fn generate(plan: Plan, tls: Option<Tls>) -> Result<()> {
    let applications: Vec<_> = stream::iter(plan.applications)
        .map(|number| {
            let login = plan.users.map(|users| AuthenticateRequest {
                name: secure::user_name(number % users),
                password: PASSWORD.to_owned(),
            });
            Application::start(Client::start(&plan.addresses, tls.clone(), login), number)
        })
        .buffer_unordered(REGISTRATIONS_AT_ONCE)
        .try_collect()
        .await
        .context("registering an application")?;
    println!();
    spawn_blocking(|| std::io::read_to_string(std::io::stdin())).await??;

    let delivery = async {
        applications[0].change_config().await?;
        join_all(applications.iter().map(|it| it.has_seen_change.wait())).await;
        anyhow::Ok(())
    };
    // After a timeout, the tally shows which watches missed the change.
    timeout(DELIVERY_TIMEOUT, delivery).await.unwrap_or(Ok(()))?;
    let registered_keys = applications[0].count_registered_keys().await?;
    let mut tally = Tally { registered_keys, ..Tally::default() };
    applications.iter().for_each(|application| tally.add(application.tally()));
    println!("{}", serde_json::to_string(&tally)?);
    Ok(())
}
