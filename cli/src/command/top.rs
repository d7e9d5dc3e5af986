//! `overlayctl top`: rates, errors and waits of the sites, and of each pair of client and service in the mesh.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::Instant;

use overlay_control::api::{MeshStats, SiteStats, WAIT_BOUNDS_MS, call};
use overlay_control::codes::{Code, exit};
use serde::Serialize;

use super::Context;
use crate::args::TopArgs;
use crate::output::{CliError, CliResult};
use crate::table::TextTable;
use crate::units;

/// The most rows of a table on a terminal.
const MAX_ROWS: usize = 20;

/// Counters by origin and service.
type StatsByRow = BTreeMap<(RowOrigin, String), SiteStats>;

/// The counters at one moment. Those of a proxy that this host does not run are absent.
struct StatsSample {
    sites: Option<StatsByRow>,
    mesh: Option<StatsByRow>,
    at: Instant,
}

pub(super) fn run(context: &mut Context<'_>, args: &TopArgs) -> CliResult {
    let (mut before, is_screen) = (read(context, args)?, std::io::stdout().is_terminal());
    for _ in 0..args.count.unwrap_or(u64::MAX) {
        std::thread::sleep(args.interval.max(std::time::Duration::from_secs(1)));
        let now = read(context, args)?;
        let seconds = (now.at - before.at).as_secs_f64();
        let [sites, mesh] = [(&now.sites, &before.sites), (&now.mesh, &before.mesh)]
            .map(|(now, before)| Some(rows(now.as_ref()?, before.as_ref(), seconds)));
        before = now;
        if context.output.json {
            let mut object = serde_json::json!({ "seconds": seconds, "rows": sites.unwrap_or_default() });
            if let Some(mesh) = mesh {
                object["mesh"] = serde_json::json!(mesh);
            }
            context.output.stream("top", &object)?;
            continue;
        }
        let tables = [
            (sites, &["SITE", "SERVICE"][..], "no requests"),
            (mesh, &["CLIENT", "SERVICE", "SIDE"][..], "no requests in the mesh"),
        ];
        let has_requests = tables.iter().any(|(rows, ..)| rows.as_ref().is_some_and(|rows| !rows.is_empty()));
        for (rows, first_columns, empty) in tables {
            let Some(mut rows) = rows.filter(|rows| !rows.is_empty() || !has_requests) else { continue };
            rows.truncate(if is_screen { MAX_ROWS } else { usize::MAX });
            context.output.table(&table(first_columns, rows), empty)?;
            context.output.line("")?;
        }
        context.output.flush()?;
    }
    Ok(exit::OK)
}

fn read(context: &mut Context<'_>, args: &TopArgs) -> Result<StatsSample, CliError> {
    // The daemon closes a connection that is idle for a minute.
    context.disconnect();
    let of_site = |it: SiteStats| ((RowOrigin::Site { site: it.site.clone() }, it.service.clone()), it);
    let of_pair = |MeshStats { side, client, counts }| {
        ((RowOrigin::Mesh { client, side: side.map(|side| side.name()) }, counts.service.clone()), counts)
    };
    let sites =
        (!args.mesh).then(|| context.call(call::site::Figures).map(|all| all.into_iter().map(of_site).collect()));
    let mesh = context.call(call::mesh::Figures).map(|all| all.into_iter().map(of_pair).collect());
    let (sites, mesh) = match (sites, mesh) {
        (None, mesh) => (None, Some(mesh?)),
        (Some(Err(CliError::Api(error))), Ok(mesh)) if error.code == Code::NotFound.name() => (None, Some(mesh)),
        (Some(sites), mesh) => (Some(sites?), mesh.ok()),
    };
    Ok(StatsSample { sites, mesh, at: Instant::now() })
}

/// The rows that have had requests, the busiest first.
fn rows(now: &StatsByRow, before: Option<&StatsByRow>, seconds: f64) -> Vec<RateRow> {
    let nothing = SiteStats::default();
    let earlier = |key| before.and_then(|all| all.get(key)).unwrap_or(&nothing);
    let mut rows: Vec<RateRow> = now.iter().filter_map(|(key, it)| rates(&key.0, it, earlier(key), seconds)).collect();
    rows.sort_by(|a, b| b.requests_per_second.total_cmp(&a.requests_per_second));
    rows
}

fn table(first_columns: &[&'static str], rows: Vec<RateRow>) -> TextTable {
    let mut table = TextTable::new(
        &[first_columns, &["REQUESTS/S", "4XX", "5XX", "P50", "P99", "SENT/S", "BY PROXY", "AUDITED"]].concat(),
    )
    .with_optional(&["SENT/S", "P50", "4XX"]);
    let has_audits = rows.iter().any(|row| row.audited.is_some());
    for row in rows {
        let mut cells = match row.origin {
            RowOrigin::Site { site } => vec![site, row.service],
            RowOrigin::Mesh { client, side } => vec![client, row.service, side.unwrap_or_default().to_owned()],
        };
        cells.push(format!("{:.1}", row.requests_per_second));
        cells.extend([row.client_errors_percent, row.server_errors_percent].map(units::percent));
        cells.extend([row.p50_ms, row.p99_ms].map(|ms| ms.map_or("> 10 s".to_owned(), |ms| format!("< {ms} ms"))));
        cells.extend([units::bytes(row.bytes_per_second), row.reason.unwrap_or_default(), units::or_dash(row.audited)]);
        table.row(cells);
    }
    if !has_audits {
        table.remove_column("AUDITED");
    }
    table
}

/// The place of a row in its table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(untagged)]
enum RowOrigin {
    Site { site: String },
    Mesh { client: String, side: Option<&'static str> },
}

/// One row.
#[derive(Debug, Serialize)]
struct RateRow {
    #[serde(flatten)]
    origin: RowOrigin,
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
    /// The requests that a rule on audit would have refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    audited: Option<u64>,
}

fn rates(origin: &RowOrigin, now: &SiteStats, before: &SiteStats, seconds: f64) -> Option<RateRow> {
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
    let audited = |stats: &SiteStats| stats.events.get("audited").copied().unwrap_or(0);
    Some(RateRow {
        origin: origin.clone(),
        service: now.service.clone(),
        requests_per_second: total / seconds,
        client_errors_percent: statuses[3] as f64 * 100.0 / total,
        server_errors_percent: statuses[4] as f64 * 100.0 / total,
        p50_ms: within(0.5),
        p99_ms: within(0.99),
        bytes_per_second: (now.sent_bytes.saturating_sub(before.sent_bytes) as f64 / seconds) as u64,
        reason: reasons.max().filter(|(count, _)| *count > 0).map(|(_, name)| name.clone()),
        audited: Some(audited(now).saturating_sub(audited(before))).filter(|count| *count > 0),
    })
}
