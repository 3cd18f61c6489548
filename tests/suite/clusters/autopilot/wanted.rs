//! A server that returns the number of replicas, as the Docker API does.

use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// The answer to each request that arrives from now on.
#[derive(Clone, Copy)]
pub enum Answer {
    After(Duration, u32),
    Status(u16),
    Never,
}

pub struct Wanted {
    answer: watch::Sender<Answer>,
    pub url: String,
}

impl Wanted {
    pub async fn serve(count: u32) -> Result<Wanted> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}/services/db", listener.local_addr()?);
        let answer = watch::Sender::new(Answer::After(Duration::ZERO, count));
        let current = answer.subscribe();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                // An error means that the member was killed or has given up, so it is ignored.
                tokio::spawn(respond(stream, *current.borrow()));
            }
        });
        Ok(Wanted { answer, url })
    }

    pub fn set(&self, count: u32) {
        self.answer(Answer::After(Duration::ZERO, count));
    }

    pub fn answer(&self, answer: Answer) {
        self.answer.send_replace(answer);
    }
}

async fn respond(mut stream: TcpStream, answer: Answer) -> Result<()> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await?);
    }
    ensure!(head.starts_with(b"GET /services/db HTTP/1.1\r\n"));
    let (status, body) = match answer {
        Answer::After(delay, count) => {
            tokio::time::sleep(delay).await;
            let service =
                serde_json::json!({"Spec": {"Mode": {"Replicated": {"Replicas": count}}}});
            (200, service.to_string())
        }
        Answer::Status(status) => (status, String::new()),
        Answer::Never => std::future::pending().await,
    };
    let head = format!(
        "HTTP/1.1 {status} -\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    Ok(stream.write_all(format!("{head}{body}").as_bytes()).await?)
}
