//! `overlayctl tap` and `top`: the live requests of this host's proxy, or of a cluster's Gateways.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::Instant;

use overlay_control::ControlError;
use overlay_control::api::{RequestLine, SiteFigure, WAIT_BOUNDS_MS, call};
use overlay_control::codes::exit;
use serde::Serialize;

use super::Context;
use crate::args::{Tap, Top};
use crate::output::{Failure, Outcome};
use crate::table::Table;
use crate::units;

/// The most rows that `top` shows on a terminal.
const MAX_ROWS: usize = 20;

pub(super) fn tap(context: &mut Context<'_>, words: &Tap) -> Outcome {
    let (mut from, mut left) = (None, words.count.unwrap_or(u64::MAX));
    let is_wanted = |line: &&RequestLine| {
        words.site.as_ref().is_none_or(|site| line.site.as_ref() == Some(site) || line.host == *site)
            && words
                .service
                .as_deref()
                .is_none_or(|wanted| line.service.as_ref().and_then(|it| it.split(':').next()) == Some(wanted))
            && (!words.errors || line.status >= 400)
    };
    while left > 0 {
        let tapped = match context.client()?.call(call::site::Tap { from }) {
            // A take-over closes the connection.
            Err(ControlError::Closed) if from.take().is_some() => {
                context.disconnect();
                continue;
            }
            tapped => tapped?,
        };
        from = Some(tapped.next);
        if tapped.lost > 0 {
            context.output.remark(&format!("{} requests are not shown, because they came too fast", tapped.lost));
        }
        for line in tapped.lines.iter().filter(is_wanted).take(usize::try_from(left).unwrap_or(usize::MAX)) {
            left -= 1;
            if context.output.json {
                context.output.stream("request", line)
            } else {
                context.output.line(&describe(line))
            }?;
        }
        context.output.flush()?;
    }
    Ok(exit::OK)
}

fn describe(line: &RequestLine) -> String {
    let RequestLine { method, scheme, host, path, status, .. } = line;
    let at = line.at.map(|at| at.to_string()).unwrap_or_default();
    let details = [
        line.reason.clone(),
        line.rule.as_ref().map(|rule| if rule.contains(' ') { rule.clone() } else { format!("rule {rule}") }),
        line.service
            .as_ref()
            .map(|service| line.instance.iter().fold(format!("to {service}"), |text, it| format!("{text}: {it}"))),
        (line.attempts > 1).then(|| format!("{} attempts", line.attempts)),
        line.cache.as_ref().map(|word| format!("cache {word}")),
    ];
    let (client, time, details) =
        (units::or_dash(line.client), units::rtt(line.duration_us), details.into_iter().flatten().collect::<Vec<_>>());
    format!(
        "{} {client} {method} {scheme}://{host}{path} {status} {time} {}",
        at.get(11..23).unwrap_or_default(),
        details.join(", ")
    )
}

/// One row of `top`.
#[derive(Debug, Serialize)]
struct Rates {
    site: String,
    service: String,
    requests_per_second: f64,
    client_errors_percent: f64,
    server_errors_percent: f64,
    /// The bounds of the buckets that hold these shares of the waits; absent beyond the last.
    p50_ms: Option<u64>,
    p99_ms: Option<u64>,
    bytes_per_second: u64,
    /// The most frequent reason of the proxy's own answers.
    reason: Option<String>,
}

fn rates(now: &SiteFigure, before: &SiteFigure, seconds: f64) -> Option<Rates> {
    let grown =
        |now: &[u64], before: &[u64]| now.iter().zip(before).map(|(a, b)| a.saturating_sub(*b)).collect::<Vec<u64>>();
    let (statuses, waits) = (grown(&now.statuses, &before.statuses), grown(&now.waits, &before.waits));
    let total = Some(statuses.iter().map(|count| *count as f64).sum::<f64>()).filter(|total| *total > 0.0)?;
    let within = |share: f64| {
        let sums =
            waits.iter().scan(0.0, |sum, count| Some(std::mem::replace(sum, *sum + *count as f64) + *count as f64));
        sums.zip(WAIT_BOUNDS_MS).find(|(sum, _)| *sum >= total * share).map(|(_, bound)| bound)
    };
    let reasons = now
        .reasons
        .iter()
        .map(|(name, count)| (count.saturating_sub(before.reasons.get(name).map_or(0, |it| *it)), name));
    Some(Rates {
        site: now.site.clone(),
        service: now.service.clone(),
        requests_per_second: total / seconds,
        client_errors_percent: statuses[3] as f64 * 100.0 / total,
        server_errors_percent: statuses[4] as f64 * 100.0 / total,
        p50_ms: within(0.5),
        p99_ms: within(0.99),
        bytes_per_second: (now.sent_bytes.saturating_sub(before.sent_bytes) as f64 / seconds) as u64,
        reason: reasons.max().filter(|(count, _)| *count > 0).map(|(_, name)| name.clone()),
    })
}

pub(super) fn top(context: &mut Context<'_>, words: &Top) -> Outcome {
    let read = |context: &mut Context<'_>| {
        // The daemon closes a connection that is idle for a minute.
        context.disconnect();
        let figures =
            context.call(call::site::Figures)?.into_iter().map(|it| ((it.site.clone(), it.service.clone()), it));
        Ok::<_, Failure>((figures.collect::<BTreeMap<_, _>>(), Instant::now()))
    };
    let (mut before, is_screen, nothing) = (read(context)?, std::io::stdout().is_terminal(), SiteFigure::default());
    for _ in 0..words.count.unwrap_or(u64::MAX) {
        std::thread::sleep(words.interval.max(std::time::Duration::from_secs(1)));
        let now = read(context)?;
        let seconds = (now.1 - before.1).as_secs_f64();
        let mut rows: Vec<Rates> =
            now.0.iter().filter_map(|(key, it)| rates(it, before.0.get(key).unwrap_or(&nothing), seconds)).collect();
        rows.sort_by(|a, b| b.requests_per_second.total_cmp(&a.requests_per_second));
        before = now;
        if context.output.json {
            context.output.stream("top", &serde_json::json!({ "seconds": seconds, "rows": rows }))?;
            continue;
        }
        let mut table =
            Table::new(&["SITE", "SERVICE", "REQUESTS/S", "4XX", "5XX", "P50", "P99", "SENT/S", "OWN ANSWERS"]);
        for row in rows.into_iter().take(if is_screen { MAX_ROWS } else { usize::MAX }) {
            let [p50, p99] =
                [row.p50_ms, row.p99_ms].map(|ms| ms.map_or("> 10 s".to_owned(), |ms| format!("< {ms} ms")));
            let [client, server] = [row.client_errors_percent, row.server_errors_percent].map(units::percent);
            let (rate, sent) = (format!("{:.1}", row.requests_per_second), units::bytes(row.bytes_per_second));
            table.row(vec![
                row.site,
                row.service,
                rate,
                client,
                server,
                p50,
                p99,
                sent,
                row.reason.unwrap_or_default(),
            ]);
        }
        context.output.table(&table, "no requests")?;
        context.output.line("")?;
        context.output.flush()?;
    }
    Ok(exit::OK)
}
