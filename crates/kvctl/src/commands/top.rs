//! `top`: a continuously updated view of the cluster's activity.
//!
//! ```text
//!   each member's status, metrics and traffic ─► ClusterSample ─┐
//!                                     previous ClusterSample ───┴─► ClusterOverview ─► output
//! ```

mod cluster;
mod draw;

use std::io::IsTerminal as _;
use std::time::Duration;

use kvd_base::tasks;
use kvd_client::Client;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use serde_json::json;

use super::Session;
use super::cluster::roster;
use crate::args::{Globals, TopArgs};
use crate::failure::{Failure, Outcome};
use crate::print::Streams;
use cluster::{ClusterOverview, ClusterSample};

/// Rates need two samples. The first two are at most this far apart, so that the first screen appears
/// quickly.
const FIRST_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn top(globals: &Globals, args: &TopArgs, to: &mut Streams<'_>) -> Outcome {
    let json = super::output::wants_json(globals)?;
    let interval = args.interval.max(Duration::from_millis(100));
    let session = Session::open(globals, to).await?;
    let client = session.client.with_timeout(roster::REQUEST_TIMEOUT);
    let before = ClusterSample::from_members(&client).await?;
    tokio::time::sleep(FIRST_SAMPLE_INTERVAL.min(interval)).await;
    let sample = ClusterSample::from_members(&client).await?;
    if json || args.once || !std::io::stdout().is_terminal() {
        let overview = ClusterOverview::from_samples(&before, &sample);
        if json {
            writeln!(to.out, "{}", json!(overview))?
        } else {
            to.out.write_all(draw::overview_text(&overview).as_bytes())?
        }
        return Ok(());
    }
    let mut terminal = ratatui::try_init()?;
    let outcome = redraw_until_quit(&mut terminal, &client, before, sample, interval).await;
    ratatui::try_restore()?;
    outcome
}

/// Redraws the overview until the user quits.
async fn redraw_until_quit(
    terminal: &mut ratatui::DefaultTerminal,
    client: &Client,
    mut before: ClusterSample,
    mut sample: ClusterSample,
    interval: Duration,
) -> Outcome {
    loop {
        let overview = ClusterOverview::from_samples(&before, &sample);
        let refresh_at = std::time::Instant::now() + interval;
        loop {
            terminal.draw(|frame| {
                draw::draw(&overview, frame.area(), frame.buffer_mut());
                // The line below the summary is free.
                if let Some(line) = frame.area().rows().nth(1) {
                    frame.render_widget("Press q to quit.", line);
                }
            })?;
            let time_left = refresh_at.saturating_duration_since(std::time::Instant::now());
            match tasks::spawn_blocking(move || wait_for_key(time_left))
                .await
                .map_err(|error| Failure::error(error.to_string()))??
            {
                KeyPress::Quit => return Ok(()),
                KeyPress::Nothing => break,
                KeyPress::Other => {}
            }
        }
        (before, sample) = (sample, ClusterSample::from_members(client).await?);
    }
}

enum KeyPress {
    Quit,
    /// Any other key or terminal event, such as a resize.
    Other,
    Nothing,
}

/// Waits up to `time_limit` for a key press.
fn wait_for_key(time_limit: Duration) -> std::io::Result<KeyPress> {
    if !event::poll(time_limit)? {
        return Ok(KeyPress::Nothing);
    }
    let Event::Key(key) = event::read()? else {
        return Ok(KeyPress::Other);
    };
    let is_control = key.modifiers.contains(KeyModifiers::CONTROL);
    Ok(match key.code {
        KeyCode::Char('q') | KeyCode::Esc => KeyPress::Quit,
        KeyCode::Char('c') if is_control => KeyPress::Quit,
        _ => KeyPress::Other,
    })
}
