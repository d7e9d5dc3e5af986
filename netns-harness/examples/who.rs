//! `who PORT [ADDRESS:PORT ...]`: the server in the test image of the Kubernetes lab. It says who it is and whom it sees.
//!
//! It answers HTTP on the TCP port and any datagram on the UDP port with `POD NODE sees ADDRESS`; `NODE` comes from the
//! environment. A datagram that starts with `!` is printed instead of answered. `/bytes/N` is answered with N bytes.
//! A path that starts with `/echo` is answered with the head of its request.
//! `/healthz` fails while the file `/sick` exists. Connections are kept open until the file `/closing` exists.
//!
//! Before anything else it sends the datagram `POD NODE 0` to each address. Ten more follow within a second, numbered 1 to 10.
//!
//! The lab compiles this file by itself into a static program, so it uses only the standard library.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::sync::LazyLock;

const SIGTERM: i32 = 15;

static NAME: LazyLock<String> = LazyLock::new(|| {
    let pod = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("{} {}", pod.trim(), std::env::var("NODE").unwrap_or_else(|_| "-".to_owned()))
});

unsafe extern "C" {
    fn signal(number: i32, handler: extern "C" fn(i32)) -> usize;
    safe fn _exit(code: i32) -> !;
}

extern "C" fn end(_: i32) {
    _exit(0)
}

fn main() -> io::Result<()> {
    let targets: Vec<SocketAddr> = std::env::args().skip(2).filter_map(|target| target.parse().ok()).collect();
    if !targets.is_empty() {
        call_out(targets)?;
    }
    // SAFETY: the handler only exits. The first process of a container ignores a signal that has no handler.
    unsafe { signal(SIGTERM, end) };
    let port = std::env::args().nth(1).and_then(|port| port.parse().ok()).unwrap_or(8080);
    let everywhere = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
    let (listener, socket) = (TcpListener::bind(everywhere)?, UdpSocket::bind(everywhere)?);
    std::thread::spawn(move || answer_datagrams(&socket));
    println!("listening on port {port}");
    for stream in listener.incoming().flatten() {
        std::thread::spawn(move || answer_requests(&stream));
    }
    Ok(())
}

fn call_out(targets: Vec<SocketAddr>) -> io::Result<()> {
    let sockets = [UdpSocket::bind("0.0.0.0:0")?, UdpSocket::bind("[::]:0")?];
    let send = move |number: u32| {
        for target in &targets {
            let _ = sockets[usize::from(target.is_ipv6())].send_to(format!("{} {number}", *NAME).as_bytes(), target);
        }
    };
    send(0);
    std::thread::spawn(move || {
        for number in 1..=10 {
            std::thread::sleep(std::time::Duration::from_micros(500 << number));
            send(number);
        }
    });
    Ok(())
}

fn answer(client: SocketAddr) -> String {
    format!("{} sees {}\n", *NAME, client.ip().to_canonical())
}

fn answer_datagrams(socket: &UdpSocket) {
    let mut buffer = [0; 2048];
    loop {
        match socket.recv_from(&mut buffer) {
            Ok((length, _)) if buffer[..length].starts_with(b"!") => {
                println!("{}", String::from_utf8_lossy(&buffer[..length]));
            }
            Ok((_, client)) => drop(socket.send_to(answer(client).as_bytes(), client)),
            Err(_) => {}
        }
    }
}

fn answer_requests(mut stream: &TcpStream) -> io::Result<()> {
    let mut lines = BufReader::new(stream).lines();
    while let Some(request) = lines.next().transpose()? {
        let mut closes = request.ends_with("HTTP/1.0") || Path::new("/closing").exists();
        let mut received = format!("{request}\n");
        while let Some(header) = lines.next().transpose()?.filter(|header| !header.is_empty()) {
            closes |= header.eq_ignore_ascii_case("connection: close");
            received.extend([&header, "\n"]);
        }
        let path = request.split(' ').nth(1).unwrap_or_default();
        let status = if path == "/healthz" && Path::new("/sick").exists() { "500 Sick" } else { "200 OK" };
        let connection = if closes { "close" } else { "keep-alive" };
        let head =
            |length| format!("HTTP/1.1 {status}\r\nConnection: {connection}\r\nContent-Length: {length}\r\n\r\n");
        if let Some(mut left) = path.strip_prefix("/bytes/").and_then(|count| count.parse::<usize>().ok()) {
            stream.write_all(head(left).as_bytes())?;
            let chunk = vec![0; 1 << 17];
            while left > 0 {
                left -= stream.write(&chunk[..left.min(chunk.len())])?;
            }
        } else {
            let body = if path.starts_with("/echo") { received } else { answer(stream.peer_addr()?) };
            stream.write_all((head(body.len()) + &body).as_bytes())?;
        }
        if closes {
            break;
        }
    }
    Ok(())
}
