//! With the default flags, a foreign web page cannot use the store, while programs and the web UI can.

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::printed;

/// Shell functions and variables. `expect STATUS PATH CURL_ARGUMENTS…` leaves the response in `answer`.
const PRELUDE: &str = r#"
    expect() { status=$1 path=$2; shift 2
      curl -si --noproxy '*' --max-time 20 "$KVCTL_ENDPOINTS$path" "$@" >answer
      head -n 1 answer | grep -q " $status " || { echo "not $status: $path $*"; cat answer; exit 1; }; }
    is_unreadable() { if grep -i access-control-allow-origin answer; then exit 1; fi; }
    port=${KVCTL_ENDPOINTS##*:} put='-d{"key":"YQ==","value":"MQ=="}'
    browser=-AMozilla/5.0 other=-HOrigin:http://other.example cross=-HSec-Fetch-Site:cross-site
    # An incomplete handshake gets 400 once it has passed the check.
    socket='-HUpgrade:websocket -HConnection:Upgrade'
"#;

async fn run(flags: &[&str], script: &str) -> Result<()> {
    let cluster = Cluster::start(1, flags).await?;
    let member = &cluster.members[0];
    let folder = cluster.folder().display();
    let peer = member.peer_url();
    let output =
        printed::at(member, &format!("cd '{folder}'; peer={peer} {PRELUDE} {script}; echo end"))?;
    ensure!(output.ends_with("end\n"), "{output}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs curl"]
async fn a_foreign_page_is_refused_but_programs_and_a_proxied_ui_are_served() -> Result<()> {
    let script = r#"
        expect 403 /v3/kv/put $put $browser $other $cross -HContent-Type:application/json
        grep -q -- --cors answer
        expect 403 /v1/snapshot $browser $cross
        expect 403 /v3/kv/put $put $browser $other -HSec-Fetch-Site:same-site
        expect 403 /v3/kv/put $put $browser $other '-HContent-Type:text/plain;application/json'
        expect 403 /v2/keys/a -dvalue=1 $browser -HOrigin:null
        expect 403 /v3/kv/put -XOPTIONS $browser $other
        expect 403 /v3/watch $socket $browser $other
        KVCTL_ENDPOINTS=$peer expect 403 /autopilot/join -d{} $other
        test -z "$(kvctl get a)"
        expect 200 /v2/keys/ $browser $other; is_unreadable

        expect 200 /ui/ $browser $cross -HSec-Fetch-Mode:navigate
        expect 200 /v3/kv/put $put $browser $other -HSec-Fetch-Site:same-origin
        expect 200 /v3/kv/put $put $browser $other -HContent-Type:application/json; is_unreadable
        expect 200 /v3/kv/put $put $browser
        expect 200 /v3/kv/put $put $other
        expect 400 /v3/watch $socket $other"#;
    run(&[], script).await
}

#[tokio::test]
#[ignore = "needs curl"]
async fn cors_admits_the_listed_origins_or_all() -> Result<()> {
    let admitted = "
        expect 200 /v3/kv/put $put $browser $other $cross; grep -qi access-control-allow-origin answer
        expect 200 /v3/kv/put $put $browser $other -HHost:alias.example:$port
        expect 421 /version $browser -HHost:alias.example:$port";
    run(&["--cors=*"], admitted).await?;
    let refused = "expect 403 /v3/kv/put $put $browser -HOrigin:http://third.example $cross";
    run(&["--cors=http://other.example"], &format!("{admitted}; {refused}")).await
}

#[tokio::test]
#[ignore = "needs curl"]
async fn a_browser_is_refused_under_a_name_that_suggests_dns_rebinding() -> Result<()> {
    let script = "
        for path in /v1/kv/a /v1/snapshot /v2/keys/; do
          expect 421 $path $browser -HHost:localhost.example:$port
        done
        expect 421 /v3/kv/put $put $browser -HHost:a.example:$port -HOrigin:http://a.example:$port
        for host in localhost a.localhost own.example 192.0.2.1 [::1]; do
          expect 200 /version $browser -HHost:$host:$port
        done
        expect 200 /version $browser -HHost:proxy.example
        expect 200 /version -A 'Mozilla/5.0 (Linux; en-US) PowerShell/7.4.1' -HHost:a.example:$port
        expect 200 /version -HHost:a.example:$port";
    run(&["--advertise-client-urls=http://Own.example:2379"], script).await?;
    run(&["--host-whitelist=*"], "expect 200 /version $browser -HHost:a.example:$port").await
}
