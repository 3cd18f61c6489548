//! Lists and events whose JSON is much longer than their values.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use anyhow::{Context, Result, bail, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::wait::DEADLINE;
use serde_json::Value;

use super::curl::Curl;
use super::{bytes_in, fields};

#[tokio::test]
#[ignore = "needs curl"]
async fn a_member_never_holds_the_whole_json_of_a_list() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let curl = Curl::new(&cluster);
    for index in 0..20 {
        curl.put(&format!("zeros/{index}"), vec![0; 1_000_000])?;
    }
    let before = cluster.members[0].peak_memory()?;
    let length = curl.get(200, "/zeros/?prefix")?.body.len() as u64;
    let growth = cluster.members[0].peak_memory()?.saturating_sub(before);
    ensure!(length > 120_000_000 && growth < length, "{growth} bytes for {length}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs curl"]
async fn values_that_span_pieces_arrive_whole() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let curl = Curl::new(&cluster);
    let patterns: [&[u8]; 3] = ["\0\0€😀\"\n".as_bytes(), b"\xff", b"\0"];
    let values = Vec::from_iter((0..15).map(|index| patterns[index % 3].repeat(index * 3001)));
    let mut revision = 0;
    for (index, value) in values.iter().enumerate() {
        revision = curl.put(&format!("{index:02}"), value)?;
    }
    let page = curl.get(200, "?prefix")?.json()?;
    ensure!(values_of(page["kvs"].as_array().context("pairs")?)? == values);
    for start in ["initial", "revision=1"] {
        let mut stream = curl.open(&format!("?prefix&watch&{start}"))?;
        stream.wait_log(&format!("id: {revision}\n"), DEADLINE).await?;
        let array = format!("[{}]", fields(&stream.log(), "data: ").join(","));
        let mut events: Vec<Value> = serde_json::from_str(&array)?;
        events.retain(|event| event["type"] == "put");
        ensure!(values_of(&events)? == values, "{start}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs curl"]
async fn clients_that_pause_in_the_initial_keys_do_not_displace_each_other() -> Result<()> {
    let cluster = Cluster::start(1, &["--memory-limit=200000000"]).await?;
    let curl = Curl::new(&cluster);
    // More than the sockets hold.
    for index in 0..40 {
        curl.put(&format!("{index:02}"), vec![0xff; 200_000])?;
    }
    let mut streams = Vec::new();
    for _ in 0..12 {
        let mut socket = TcpStream::connect(curl.url.trim_start_matches("http://"))?;
        socket.set_read_timeout(Some(DEADLINE))?;
        socket.write_all(b"GET /v1/kv?prefix&watch&initial HTTP/1.0\r\n\r\n")?;
        let mut stream = BufReader::new(socket);
        count_puts_before(&mut stream, "event: reset")?;
        streams.push(stream);
    }
    for stream in &mut streams {
        assert_eq!(count_puts_before(stream, "event: synced")?, 40);
    }
    Ok(())
}

fn count_puts_before(stream: &mut impl BufRead, last_line: &str) -> Result<usize> {
    let mut puts = 0;
    for line in stream.lines() {
        let line = line?;
        if line == last_line {
            return Ok(puts);
        }
        puts += usize::from(line == "event: put");
    }
    bail!("the stream ended after {puts} keys, without {last_line:?}")
}

fn values_of(pairs: &[Value]) -> Result<Vec<Vec<u8>>> {
    pairs.iter().map(|pair| bytes_in(pair, "value")).collect()
}
