//! The password cache on every route: it saves bcrypt's time, but helps no guesser and outlives no change.

use std::time::Duration;

use anyhow::{Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::{join_all, try_join_all};
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{AuthUserChangePasswordRequest, AuthUserDeleteRequest};
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::http;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::Member;
use kvd_tests::wait::DEADLINE;
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::session::{PASSWORD, Session};

#[derive(Clone, Copy, Debug)]
enum Route {
    Grpc,
    V1,
    V2,
    V3,
}

const ROUTES: [Route; 4] = [Route::Grpc, Route::V1, Route::V2, Route::V3];

impl Route {
    /// Returns whether `member` accepts a password, on a new connection. Hangs up and fails after `limit`.
    async fn accepts(
        self,
        member: &Member,
        user: &str,
        password: &str,
        limit: Duration,
    ) -> Result<bool> {
        let basic =
            format!("Authorization: Basic {}\r\n", STANDARD.encode(format!("{user}:{password}")));
        let (method, path, headers, body) = match self {
            Route::Grpc => {
                let session = Session::anonymous(member).await?;
                return match timeout(limit, session.authenticate(user, password)).await? {
                    Ok(_) => Ok(true),
                    Err(status) if WireError::of(&status) == Some(WireError::AuthFailed) => {
                        Ok(false)
                    }
                    Err(status) => Err(status.into()),
                };
            }
            Route::V1 => ("GET", "/v1/kv/?prefix", basic, String::new()),
            Route::V2 => ("GET", "/v2/keys/", basic, String::new()),
            Route::V3 => {
                let login = json!({"name": user, "password": password});
                ("POST", "/v3/auth/authenticate", String::new(), login.to_string())
            }
        };
        let address = member.client_address();
        let request = move || http::request_within(limit, &address, method, path, &headers, &body);
        let reply = spawn_blocking(request).await??;
        ensure!([200, 400, 401].contains(&reply.status), "{reply:?}");
        Ok(reply.status == 200)
    }
}

/// Starts a member that may use one CPU, and returns it with the CPU time of one bcrypt.
async fn start_on_one_cpu() -> Result<(Cluster, Duration)> {
    let mut cluster = Cluster::prepare(1, &["--enable-v2", "--bcrypt-cost=11"])?;
    let cpu = rustix::thread::sched_getcpu().to_string();
    cluster.members[0].run_under(vec!["taskset".into(), "-c".into(), cpu]);
    cluster.members[0].set_cpus(1);
    cluster.start_all().await?;
    let member = &cluster.members[0];
    Session::enable(member).await?;
    let before = cpu_time(member)?;
    ensure!(!Route::Grpc.accepts(member, "root", "old", DEADLINE).await?);
    let bcrypt = cpu_time(member)? - before;
    Ok((cluster, bcrypt))
}

fn cpu_time(member: &Member) -> Result<Duration> {
    Ok(Duration::from_secs_f64(member.metric("process_cpu_seconds_total")?))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs taskset"]
async fn a_caller_who_hangs_up_learns_one_answer_per_bcrypt() -> Result<()> {
    let (cluster, bcrypt) = start_on_one_cpu().await?;
    let member = &cluster.members[0];
    for route in ROUTES {
        assert!(route.accepts(member, "root", PASSWORD, DEADLINE).await?);
        // If the correct password is answered quickly right after a guess, the guess's silence was an answer.
        let before = cpu_time(member)?;
        let mut answers = 0;
        for guess in 0..20 {
            let guess = format!("{route:?} {guess}");
            assert!(!matches!(route.accepts(member, "root", &guess, bcrypt / 10).await, Ok(true)));
            if let Ok(true) = route.accepts(member, "root", PASSWORD, bcrypt / 10).await {
                answers += 1;
            }
        }
        // The margin is for guesses that a busy member drops unseen, because their caller has gone.
        let bcrypts = (cpu_time(member)? - before).div_duration_f64(bcrypt);
        assert!(
            f64::from(answers) <= bcrypts + 10.0,
            "{route:?}: {answers} in {bcrypts:.1} bcrypts"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs taskset"]
async fn simultaneous_logins_hash_each_password_once() -> Result<()> {
    let (mut cluster, bcrypt) = start_on_one_cpu().await?;
    cluster.members[0].kill()?;
    cluster.restart(0).await?;
    let member = &cluster.members[0];
    let before = cpu_time(member)?;
    for password in [PASSWORD, "old"] {
        let logins =
            ROUTES.repeat(10).into_iter().map(|it| it.accepts(member, "root", password, DEADLINE));
        assert_eq!(try_join_all(logins).await?, [password == PASSWORD; 40]);
    }
    let bcrypts = (cpu_time(member)? - before).div_duration_f64(bcrypt);
    assert!(bcrypts < 8.0, "80 logins took as long as {bcrypts:.1} hashes");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs taskset"]
async fn a_previous_token_saves_the_hash_but_helps_no_guesser() -> Result<()> {
    let (mut cluster, bcrypt) = start_on_one_cpu().await?;
    let root = Session::of(&cluster.members[0], "root").await?;
    let users = ["a", "b", "c", "d"];
    let mut sessions = Vec::new();
    for user in users {
        root.add_user(user, "root").await?;
        sessions.push(Session::of(&cluster.members[0], user).await?);
    }
    cluster.members[0].kill()?;
    cluster.restart(0).await?;
    let member = &cluster.members[0];
    let sessions = try_join_all(sessions.iter().map(|session| session.at(member))).await?;
    // The users have the same password, so only the owner of the token makes the difference.
    for (shift, expected) in [(0, 0.0..1.0), (1, 2.0..f64::MAX)] {
        let before = cpu_time(member)?;
        for (session, user) in sessions.iter().cycle().skip(shift).zip(users) {
            session.log_in_again(user, PASSWORD).await?;
        }
        let bcrypts = (cpu_time(member)? - before).div_duration_f64(bcrypt);
        assert!(expected.contains(&bcrypts), "shift {shift}: {bcrypts:.1} hashes");
    }

    let session = &sessions[0];
    ensure!(session.log_in_again("a", "wrong").await.is_err());
    let before = cpu_time(member)?;
    let mut answers = 0;
    for guess in 0..20 {
        let guess = timeout(bcrypt / 10, session.log_in_again("a", &guess.to_string())).await;
        assert!(!matches!(guess, Ok(Ok(_))));
        if let Ok(Ok(_)) = timeout(bcrypt / 10, session.log_in_again("a", PASSWORD)).await {
            answers += 1;
        }
    }
    let bcrypts = (cpu_time(member)? - before).div_duration_f64(bcrypt);
    assert!(f64::from(answers) <= bcrypts + 10.0, "{answers} answers in {bcrypts:.1} bcrypts");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs taskset"]
async fn an_address_limit_caps_the_guesses_that_are_hashed() -> Result<()> {
    let (cluster, bcrypt) = start_on_one_cpu().await?;
    let member = &cluster.members[0];
    let root = format!("--user=root:{PASSWORD}");
    Kvctl::of(member).succeed(&[&root, "limit", "set", "--address=127.0.0.1", "--requests=1"])?;
    let before = cpu_time(member)?;
    let guesses: Vec<String> = (0..60).map(|number| format!("guess {number}")).collect();
    join_all(guesses.iter().map(|guess| Route::V1.accepts(member, "alice", guess, DEADLINE))).await;
    let bcrypts = (cpu_time(member)? - before).div_duration_f64(bcrypt);
    assert!((0.3..25.0).contains(&bcrypts), "60 guesses took as long as {bcrypts:.1} hashes");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_with_a_password_add_no_log_entries() -> Result<()> {
    let cluster = Cluster::start(1, &["--enable-v2", "--bcrypt-cost=4"]).await?;
    let member = &cluster.members[0];
    Session::enable(member).await?;
    for route in [Route::V1, Route::V2] {
        let before = member.metric("etcd_server_proposals_applied_total")?;
        for _ in 0..30 {
            assert!(route.accepts(member, "root", PASSWORD, DEADLINE).await?);
        }
        // The first request logs in, and a new member writes a few entries of its own.
        let entries = member.metric("etcd_server_proposals_applied_total")? - before;
        assert!((1.0..10.0).contains(&entries), "{route:?}: {entries}");
    }
    Ok(())
}

/// Fails unless every member gives the `expected` answer on every route, at the first attempt.
async fn expect(cluster: &Cluster, routes: &[Route], user: &str, password: &str, expected: bool) {
    let pairs = cluster.members.iter().flat_map(|member| routes.iter().map(move |it| (member, it)));
    join_all(pairs.map(|(member, route)| async move {
        let answer = route.accepts(member, user, password, DEADLINE).await.expect("an answer");
        assert_eq!(answer, expected, "{user}:{password} by {route:?} at {}", member.name());
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_overrules_the_cache_on_every_member_at_once() -> Result<()> {
    let flags = ["--enable-v2", "--bcrypt-cost=4", LONG_ELECTION_TIMEOUT];
    let cluster = Cluster::start(3, &flags).await?;
    let root = Session::enable(&cluster.members[0]).await?;
    root.add_user("alice", "root").await?;
    // A login makes each member apply the entry that turned authentication on.
    expect(&cluster, &[Route::Grpc], "alice", PASSWORD, true).await;
    let routes = [Route::Grpc, Route::V1, Route::V3];
    expect(&cluster, &routes, "alice", PASSWORD, true).await;
    root.auth().user_delete(root.with(AuthUserDeleteRequest { name: "alice".into() })).await?;
    expect(&cluster, &routes, "alice", PASSWORD, false).await;
    root.add_user("alice", "root").await?;
    expect(&cluster, &routes, "alice", PASSWORD, true).await;

    expect(&cluster, &ROUTES, "root", PASSWORD, true).await;
    expect(&cluster, &ROUTES, "root", "new", false).await;
    let change = AuthUserChangePasswordRequest {
        name: "root".into(),
        password: "new".into(),
        ..Default::default()
    };
    root.auth().user_change_password(root.with(change)).await?;
    for (password, expected) in [(PASSWORD, false), ("new", true), (PASSWORD, false)] {
        expect(&cluster, &ROUTES, "root", password, expected).await;
    }
    Ok(())
}
