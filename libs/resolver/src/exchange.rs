//! One query for the addresses of a name.
//!
//! An answer counts only if it has the random id and the question that were sent (RFC 5452).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use domain::base::iana::{Rcode, Rtype};
use domain::base::{Message, MessageBuilder, Name, ToName as _};
use domain::rdata::{A, Aaaa, Cname};
use getrandom::SysRng;
use rand_core::{Rng as _, UnwrapErr};

use crate::client;

/// The longest chain of aliases that is followed. The limit also ends a loop.
const MAX_ALIASES: usize = 16;

/// Returns the addresses of one type, or none if a server says that there are none.
///
/// An error of the kind `Other` means that the servers answered with a failure.
pub(crate) async fn ask(
    servers: &[SocketAddr],
    name: &Name<Vec<u8>>,
    kind: Rtype,
    timeout: Duration,
) -> io::Result<Vec<IpAddr>> {
    let mut builder = MessageBuilder::new_vec();
    builder.header_mut().set_id(UnwrapErr(SysRng).next_u32() as u16);
    builder.header_mut().set_rd(true);
    let mut builder = builder.question();
    builder.push((name, kind)).map_err(|_| io::ErrorKind::InvalidInput)?;
    let query = builder.into_message();

    let read = |response: &[u8]| {
        let answer = Message::from_slice(response).map_err(io::Error::other)?;
        addresses(answer, name, kind).ok_or_else(|| io::Error::other("its reply is malformed"))
    };
    let ask_one = async |server| {
        let fits = |bytes: &[u8]| Message::from_slice(bytes).is_ok_and(|answer| answer.is_answer(&query));
        let response = client::exchange(server, query.as_slice(), fits).await?;
        read(&response).map(|_| response)
    };
    let (_, response) = client::ask_in_order(servers, timeout, &ask_one).await?;
    match Rcode::masked_from_int(response[3]) {
        Rcode::NOERROR => read(&response),
        Rcode::NXDOMAIN => Ok(Vec::new()),
        code => Err(io::Error::other(format!("it says {code}"))),
    }
}

/// Whether this host has a route to an address. Nothing is sent.
pub(crate) fn has_route(address: IpAddr) -> bool {
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    UdpSocket::bind((any, 0)).and_then(|socket| socket.connect((address, 9))).is_ok()
}

/// The addresses of `name`, or of the name that its aliases lead to. Records of other names are ignored.
fn addresses(answer: &Message<[u8]>, name: &Name<Vec<u8>>, kind: Rtype) -> Option<Vec<IpAddr>> {
    let section = answer.answer().ok()?;
    let aliases = section.limit_to_in::<Cname<_>>().collect::<Result<Vec<_>, _>>().ok()?;
    let mut owner = name.clone();
    for _ in 0..MAX_ALIASES {
        let Some(alias) = aliases.iter().find(|alias| alias.owner().name_eq(&owner)) else { break };
        owner = alias.data().cname().to_vec();
    }
    let mut found = Vec::new();
    for record in section {
        let record = record.ok()?;
        if record.rtype() == kind && record.owner().name_eq(&owner) {
            found.extend(record.to_record::<A>().ok()?.map(|record| IpAddr::V4(record.data().addr())));
            found.extend(record.to_record::<Aaaa>().ok()?.map(|record| IpAddr::V6(record.data().addr())));
        }
    }
    Some(found)
}
