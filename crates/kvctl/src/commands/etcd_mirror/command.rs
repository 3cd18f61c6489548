//! Connects to the kvd and etcd clusters, and starts `mirror run` or `mirror go-back`.

use super::cluster::{Cluster, ClusterKind};
use super::go_back::go_back;
use super::run::mirror;
use crate::args::{Globals, MirrorCommand, TlsFiles};
use crate::commands::child::SignalListener;
use crate::commands::session::{Identity, Session};
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

pub(crate) async fn run(
    globals: &Globals,
    command: &MirrorCommand,
    to: &mut Streams<'_>,
) -> Outcome {
    let args = match command {
        MirrorCommand::Run(args) => args,
        MirrorCommand::GoBack(args) => &args.etcd,
    };
    let [endpoints] = &args.words[..] else {
        return Err(Failure::bad_args(
            "expected one argument: the endpoints of etcd, separated by commas",
        ));
    };
    let endpoints = endpoints.to_string_lossy();
    let session = Session::open(globals, to).await?;
    let password = args.dest_password.as_deref();
    let identity = match (&args.dest_user, password, &session.identity) {
        (Some(user), ..) | (None, Some(_), Identity::User { name: user, .. }) => {
            Some(Identity::from_user_or_prompt(user, password, "etcd password: ", to).await?)
        }
        (None, Some(_), _) => {
            return Err(Failure::bad_args(
                "KVCTL_DEST_PASSWORD requires a user: set KVCTL_DEST_USER or --dest-user",
            ));
        }
        (None, None, _) => None,
    };
    let tls_files = TlsFiles {
        cert: args.dest_cert.as_deref(),
        key: args.dest_key.as_deref(),
        cacert: args.dest_cacert.as_deref(),
    };
    // Lift the client's size limits, so that only etcd decides whether a revision is too large.
    let mut unlimited_globals = globals.clone();
    unlimited_globals.max_request_bytes = i32::MAX.into();
    unlimited_globals.max_recv_bytes = 0;
    let etcd = session.client_for_cluster(
        &unlimited_globals,
        endpoints.split(',').map(str::to_owned).collect(),
        identity.as_ref(),
        tls_files.options(true)?,
    )?;
    let etcd = Cluster::new(ClusterKind::Etcd, etcd, false)?;
    let kvd = Cluster::new(ClusterKind::Kvd, session.client, globals.tls()?.is_some())?;
    match command {
        MirrorCommand::Run(_) => {
            let mut signals = SignalListener::new()?;
            tokio::select! {
                outcome = mirror(&kvd, &etcd) => outcome,
                _ = signals.next() => Ok(()),
            }
        }
        MirrorCommand::GoBack(args) => go_back(&kvd, &etcd, args, to).await,
    }
}
