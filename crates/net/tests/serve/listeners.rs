//! Addresses that can and cannot be listened on.

use std::io::{Read, Write};

use kvd_base::urls::Url;
use kvd_net::serve::{Listener, Options};

use super::{Gate, TEST_TIMEOUT, blocking, listen, serve};

#[tokio::test(flavor = "multi_thread")]
async fn unix_sockets_serve_replace_stale_files_and_go_away() {
    let folder = tempfile::tempdir().expect("tempdir");
    let path = folder.path().join("kvd.sock");
    // A file that a killed process left behind.
    drop(std::os::unix::net::UnixListener::bind(&path).expect("bind"));
    let url = format!("unix://{}", path.display());
    let (serving, _cores) = serve(&url, Options::default(), &Gate::default(), 10);
    let again = Listener::bind(&Url::parse(&url).expect("url"), "listen-client-urls", false);
    let error = again.expect_err("in use").to_string();
    assert!(error.contains("another process listens there"), "{error}");
    let socket = path.clone();
    let answer = blocking(move || {
        let mut stream = std::os::unix::net::UnixStream::connect(socket).expect("connect");
        let request = b"GET /hello HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
        stream.write_all(request).expect("write");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("read");
        answer
    })
    .await;
    assert!(answer.ends_with("hello"), "{answer}");
    serving.stop(TEST_TIMEOUT).await;
    assert!(!path.exists(), "the socket's file is left");
}

#[test]
fn listeners_name_the_url_and_say_what_to_do() {
    let bind = |url: &str| {
        let url = Url::parse(url).expect("url");
        Listener::bind(&url, "listen-peer-urls", false).expect_err("refused").to_string()
    };
    let holder = listen("http://127.0.0.1:0");
    let port = holder.local_address().expect("address").port();
    let taken = bind(&format!("http://localhost:{port}"));
    assert!(taken.starts_with(&format!("cannot listen on http://localhost:{port}")), "{taken}");
    assert!(taken.contains("(--listen-peer-urls)") && taken.contains("stop it"), "{taken}");
    assert!(bind("http://192.0.2.1:0").contains("no interface"), "foreign address");
    assert!(bind("http://127.0.0.1:99999").contains("65535"));
    assert!(bind("unix:///does/not/exist/kvd.sock").contains("create it"));
}

#[test]
fn two_listeners_may_share_a_port_when_told_to() {
    let url = Url::parse("http://127.0.0.1:0").expect("url");
    let first = Listener::bind(&url, "listen-client-urls", true).expect("bind");
    let port = first.local_address().expect("address").port();
    let url = Url::parse(&format!("http://127.0.0.1:{port}")).expect("url");
    Listener::bind(&url, "listen-client-urls", true).expect("SO_REUSEPORT");
}
