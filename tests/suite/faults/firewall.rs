//! A firewall that admits only some of the connections between two members.

use std::sync::Arc;

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::printed;
use kvd_tests::wait::{self, DEADLINE};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

/// Forwards one connection to `target` for each of the `slots`, and closes all others.
async fn forward(listener: TcpListener, target: String, slots: Arc<Semaphore>) {
    while let Ok((mut caller, _)) = listener.accept().await {
        let Ok(slot) = Arc::clone(&slots).try_acquire_owned() else {
            continue;
        };
        let target = target.clone();
        tokio::spawn(async move {
            let _slot = slot;
            copy_bidirectional(&mut caller, &mut TcpStream::connect(target).await?).await
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_a_link_that_lacks_one_of_its_four_connections() -> Result<()> {
    let mut cluster = Cluster::start(2, &[]).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let slots = Arc::new(Semaphore::new(3));
    let target = cluster.members[1].peer_address();
    tokio::spawn(forward(listener, target, Arc::clone(&slots)));
    let update = format!("kvctl member update m1 --peer-urls={url}");
    printed::at(&cluster.members[0], &update)?;
    // The restart closes the established connections.
    cluster.members[0].terminate(DEADLINE).await?;
    cluster.spawn(0)?;
    for is_blocked in [true, false] {
        wait::until("the verdict of doctor", DEADLINE, || async {
            ensure!(slots.available_permits() == 0);
            let output = cluster.members[1].kvctl(&["doctor"])?;
            let text = String::from_utf8([output.stdout, output.stderr].concat())?;
            ensure!(text.contains("2 members"), "{text}");
            ensure!(text.contains("m0 cannot reach m1") == is_blocked, "{text}");
            Ok(())
        })
        .await?;
        slots.add_permits(1);
    }
    Ok(())
}
