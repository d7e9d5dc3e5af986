//! Looks up the names that backends have. The cluster's DNS does not know those of the overlay, so the node's daemon is asked for them.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use domain::base::iana::Rcode;
use domain::base::{Message, MessageBuilder, Name, Rtype};
use domain::rdata::{A, Aaaa};
use getrandom::SysRng;
use overlay_routes::names::is_below;
use rand_core::{Rng as _, UnwrapErr};
use tokio::net::UdpSocket;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(3);

/// The addresses of a name, sorted.
///
/// # Errors
/// When no answer has come. The addresses known so far should then stay.
pub(super) async fn look_up(name: &str, overlay_domain: &str) -> io::Result<Vec<IpAddr>> {
    let asking = async {
        if !is_below(name, overlay_domain) {
            return Ok(tokio::net::lookup_host((name, 0)).await?.map(|found| found.ip()).collect());
        }
        let daemon = router().ok_or_else(|| io::Error::other("this pod has no default route"))?;
        let found = ask(daemon, name, Rtype::A).await?;
        if found.is_empty() { ask(daemon, name, Rtype::AAAA).await } else { Ok(found) }
    };
    let mut found: Vec<IpAddr> = timeout(TIMEOUT, asking).await??;
    found.sort();
    Ok(found)
}

/// The next hop of this pod's default route, where the daemon answers.
fn router() -> Option<IpAddr> {
    let next_hop = |file: &str, (destination, next_hop): (usize, usize)| {
        let table = std::fs::read_to_string(file).ok()?;
        table.lines().find_map(|line| {
            let column = |at| u128::from_str_radix(line.split_whitespace().nth(at)?, 16).ok();
            column(next_hop).filter(|hop| *hop != 0 && column(destination) == Some(0))
        })
    };
    let ipv4 = next_hop("/proc/net/route", (1, 2)).map(|hop| Ipv4Addr::from((hop as u32).to_ne_bytes()).into());
    ipv4.or_else(|| next_hop("/proc/net/ipv6_route", (0, 4)).map(|hop| Ipv6Addr::from(hop).into()))
}

async fn ask(server: IpAddr, name: &str, kind: Rtype) -> io::Result<Vec<IpAddr>> {
    let unreadable = |error: &dyn std::fmt::Display| io::Error::other(error.to_string());
    let (mut question, id) = (MessageBuilder::new_vec().question(), UnwrapErr(SysRng).next_u32() as u16);
    question.header_mut().set_id(id);
    question.push((Name::vec_from_str(name).map_err(|it| unreadable(&it))?, kind)).map_err(|it| unreadable(&it))?;
    let own: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let (socket, mut buffer) = (UdpSocket::bind((own, 0)).await?, [0; 1232]);
    socket.connect((server, 53)).await?;
    socket.send(question.as_slice()).await?;
    let length = socket.recv(&mut buffer).await?;
    let answer = Message::from_octets(&buffer[..length]).map_err(|it| unreadable(&it))?;
    if answer.header().id() != id || ![Rcode::NOERROR, Rcode::NXDOMAIN].contains(&answer.header().rcode()) {
        return Err(io::Error::other(format!("{server} answers {}", answer.header().rcode())));
    }
    let records = answer.answer().map_err(|it| unreadable(&it))?;
    let ipv4 = records.limit_to::<A>().flatten().map(|record| IpAddr::from(record.data().addr()));
    Ok(ipv4.chain(records.limit_to::<Aaaa>().flatten().map(|record| record.data().addr().into())).collect())
}
