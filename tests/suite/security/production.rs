//! All features at once: mTLS, authentication, a backup and traffic.

use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_api::pb::etcdserverpb::AlarmRequest;
use kvd_api::pb::etcdserverpb::alarm_request::AlarmAction;
use kvd_api::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use kvd_tests::cluster::Cluster;
use kvd_tests::production::{Production, TRAFFIC_KEY};
use kvd_tests::{printed, wait};

#[tokio::test]
async fn a_secured_cluster_serves_and_backs_up_its_traffic() -> Result<()> {
    let production = Production::start(&[]).await?;
    production.cluster.leader().await?;
    ensure!(production.run("kvctl auth status")?.contains("true"));
    wait::until("traffic and a backup", Duration::from_secs(60), || async {
        ensure!(!production.run(&format!("kvctl get {TRAFFIC_KEY}"))?.is_empty());
        production.run(&format!("kvutl restore {} --data-dir restored", production.backup_url()))
    })
    .await?;
    Ok(())
}

#[tokio::test]
async fn one_deletion_is_found_and_undone_after_a_compaction() -> Result<()> {
    let production = Production::start(&[]).await?;
    production.run(
        "for key in a/1 a/2 b; do kvctl put app/$key old; done; kvctl compaction now
         kvctl del app/a/ --prefix; kvctl del app/b; kvctl put app/a/2 new",
    )?;
    let diff = production.run("kvctl diff app/ --from=1h 2>&1 && exit 9 || test $? = 1")?;
    ensure!(diff.contains("- app/b") && diff.contains("oldest revision"), "{diff}");
    production.run("kvctl revert app/ --to=1h --yes 2>&1 | grep 'begins later'")?;

    let deletions = production.run("kvctl history app/ --deleted")?;
    let lines = Vec::from_iter(deletions.lines());
    ensure!(
        lines.len() == 2 && lines[1].ends_with("2 keys deleted: app/a/1, app/a/2"),
        "{deletions}"
    );
    let revision = lines[1].split([' ', ':']).nth(1).unwrap_or_default();
    let plan = production.run(&format!("kvctl revert app/ --undo={revision} --yes 2>&1"))?;
    ensure!(plan.contains("leave out app/a/2"), "{plan}");
    let port = production.cluster.members[0].client_address().replace("127.0.0.1", "");
    let keys = production.run(&format!("KVCTL_ENDPOINTS={port} kvctl get app/ --prefix"))?;
    assert_eq!(keys, "app/a/1\nold\napp/a/2\nnew\n");
    let last = production.run(
        "kvctl compaction $(kvctl del app/a/1 -w fields | awk '/Revision/ {print $3}')
         kvctl history app/ --deleted 2>&1",
    )?;
    ensure!(last.contains("1 key deleted: app/a/1") && last.contains("--from-backup"), "{last}");
    assert_eq!(production.run("kvutl --version")?, production.run("kvutl version")?);
    Ok(())
}

#[tokio::test]
async fn doctor_passes_the_checklist_once_the_store_is_compacted() -> Result<()> {
    let mut production = Production::prepare(&[])?;
    production.cluster.members[0].add_arguments(&["--auto-compaction-retention=1h"]);
    production.launch().await?;
    // Other findings, such as a slow disk, depend on this machine.
    let checklist =
        "kvctl doctor --production --command-timeout=30s -w json | sed -n /production.md/p";
    let findings = production.run(checklist)?;
    ensure!(
        findings.lines().count() == 1
            && findings.contains("compaction is off")
            && !findings.contains("m0"),
        "{findings}"
    );
    production.run("kvctl put compact_rev_key 1")?;
    assert_eq!(production.run(checklist)?, "");
    Ok(())
}

#[tokio::test]
async fn doctor_reports_the_checklist_of_a_default_member_only_on_request() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let with_flag = printed::at(&cluster.members[0], "! kvctl doctor --production")?;
    let without_flag = String::from_utf8(cluster.members[0].kvctl(&["doctor"])?.stdout)?;
    for problem in [
        "1 voting member",
        "m0: automatic compaction is off",
        "m0: continuous backup is off",
        "client port",
        "peer port",
        "authentication is off",
    ] {
        ensure!(with_flag.contains(problem), "{problem}: {with_flag}");
        ensure!(!without_flag.contains(problem), "{without_flag}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn common_names_in_older_encodings_name_their_user_and_weak_keys_are_refused() -> Result<()> {
    let production = Production::start(&[]).await?;
    production.run(
        r#"kvctl user add jörg --no-password; kvctl user grant-role jörg root
        issue() {
            printf '[req]\ndistinguished_name=dn\nstring_mask=MASK:%s\n[dn]\n' $1 >openssl.cnf
            openssl req -config openssl.cnf -x509 -newkey rsa:$2 -nodes -utf8 -subj /CN=jörg \
                -CA certs/ca.crt -CAkey certs/ca.key -keyout user.key -out user.crt
            openssl asn1parse -in user.crt | grep -aq $3
        }
        export KVCTL_CERT=user.crt KVCTL_KEY=user.key
        issue 4 2048 T61STRING; kvctl put a 1
        issue 2048 2048 BMPSTRING; kvctl put a 2
        issue 4 1024 T61STRING
        printf 'GET /version HTTP/1.0\r\n\r\n' | openssl s_client -quiet -cipher DEFAULT@SECLEVEL=0 \
            -cert user.crt -key user.key -connect ${KVCTL_ENDPOINTS##*/} 2>&1 | grep alert"#,
    )?;
    Ok(())
}

#[tokio::test]
async fn doctor_reports_a_peer_port_that_trusts_the_clients_ca() -> Result<()> {
    let mut production = Production::prepare(&[])?;
    production.run("kvctl certs user other --dir=other")?;
    let other_ca =
        format!("--trusted-ca-file={}/other/ca.crt", production.cluster.folder().display());
    for member in &mut production.cluster.members[1..] {
        member.add_arguments(&["--peer-cert-allowed-cn="]);
    }
    production.launch().await?;
    production.stop_traffic();
    // This CA has the same name as the peers' CA.
    production.cluster.members[2].add_arguments(&[&other_ca]);
    production.cluster.members[2].terminate(wait::DEADLINE).await?;
    production.cluster.restart(2).await?;
    let member = &production.cluster.members[0];
    let findings = printed::at(member, "! kvctl doctor --production --command-timeout=30s")?;
    ensure!(findings.contains("\nm1: the peer port admits client certificates"), "{findings}");
    ensure!(!findings.contains("cannot be checked"), "{findings}");
    Ok(())
}

#[tokio::test]
async fn a_certificate_without_a_user_may_only_check_health() -> Result<()> {
    let production = Production::start(&[]).await?;
    production.run(
        "export KVCTL_CERT=certs/m0.crt KVCTL_KEY=certs/m0.key
         kvctl endpoint health; kvctl alarm list
         for command in 'get a' 'member list' 'lease grant 9' 'endpoint status'; do
             kvctl $command 2>&1 | grep 'permission denied'
         done",
    )?;
    let address = production.cluster.members[0].client_address();
    let mut client = MaintenanceClient::new(production.identity("m0")?.channel(&address).await?);
    for action in [AlarmAction::Activate, AlarmAction::Deactivate] {
        let outcome =
            client.alarm(AlarmRequest { action: action.into(), ..Default::default() }).await;
        ensure!(outcome.is_err_and(|status| status.message().ends_with("permission denied")));
    }
    Ok(())
}
