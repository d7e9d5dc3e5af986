//! A web server that sends each request back as its answer's body, and misbehaves on demand.

use anyhow::Result;
use overlay_netns_harness::netns;
use parking_lot::Mutex;
use socket2::SockRef;
use std::io::BufReader;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::message::{Message, Wire};

/// The server. It stops when it is dropped. The `x-client` header of its answers is the address that it sees.
///
/// A request's `x-answer` headers become headers of the answer. Its `x-do` header, or else [`Backend::behave`], can be a status, `close`,
/// `hold` (answer after [`Backend::behave`] has changed), `events` (likewise for the second of two events), `endless` or `garbage`.
#[derive(Debug)]
pub struct Backend {
    /// Its instance id, which is also the `x-instance` header of its answers.
    pub id: String,
    /// Its address.
    pub address: SocketAddr,
    listener: Arc<TcpListener>,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    behaviour: String,
    body: Option<String>,
    requests: u64,
    last: Message,
    /// All requests, once a test has asked for them.
    kept: Option<Vec<Message>>,
    connections: Vec<Weak<TcpStream>>,
    changes: u64,
}

impl Backend {
    /// Listens in a namespace. With port 0 the system chooses one.
    pub fn start(namespace: &str, address: SocketAddr, id: String) -> Result<Backend> {
        let listener = Arc::new(netns::within(namespace, || Ok(TcpListener::bind(address)?))?);
        SockRef::from(&*listener).listen(1024)?;
        let state = Arc::new(Mutex::new(State::default()));
        let backend = Backend {
            id: id.clone(),
            address: listener.local_addr()?,
            listener: listener.clone(),
            state: state.clone(),
        };
        std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                let (stream, state, id) = (Arc::new(stream), state.clone(), id.clone());
                state.lock().connections.push(Arc::downgrade(&stream));
                std::thread::spawn(move || serve(&stream, &state, &id));
            }
        });
        Ok(backend)
    }

    /// Treats all requests as if they had this `x-do`, and lets those go on that are held.
    pub fn behave(&self, behaviour: &str) {
        let mut state = self.state.lock();
        (state.behaviour, state.changes) = (behaviour.to_owned(), state.changes + 1);
    }

    /// Answers with this body from now on.
    pub fn say(&self, body: String) {
        self.state.lock().body = Some(body);
    }

    /// The number of requests that it has read.
    pub fn requests(&self) -> u64 {
        self.state.lock().requests
    }

    /// The last of them.
    pub fn last(&self) -> Message {
        self.state.lock().last.clone()
    }

    /// The requests since the first call of this.
    pub fn kept(&self) -> Vec<Message> {
        self.state.lock().kept.get_or_insert_default().clone()
    }

    /// Closes its port and all connections, as a killed server does.
    pub fn kill(&self) {
        let _ = SockRef::from(&*self.listener).shutdown(Shutdown::Both);
        self.behave("close");
        self.state.lock().connections.iter().filter_map(Weak::upgrade).for_each(|it| _ = it.shutdown(Shutdown::Both));
    }
}

impl Drop for Backend {
    fn drop(&mut self) {
        self.kill();
    }
}

fn serve(stream: &TcpStream, state: &Mutex<State>, id: &str) -> Result<()> {
    stream.set_nodelay(true)?;
    let (mut wire, client) = (Wire(BufReader::new(stream.try_clone()?)), stream.peer_addr()?.ip().to_canonical());
    loop {
        let request = wire.read()?;
        let (behaviour, body, changes) = {
            let mut state = state.lock();
            (state.requests, state.last) = (state.requests + 1, request.clone());
            state.kept.iter_mut().for_each(|kept| kept.push(request.clone()));
            (state.behaviour.clone(), state.body.clone(), state.changes)
        };
        let hold = || {
            while state.lock().changes == changes {
                std::thread::sleep(Duration::from_millis(5));
            }
        };
        let behaviour = request.headers("x-do").first().copied().unwrap_or(&behaviour);
        let chunked = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n";
        match behaviour {
            "close" => return Ok(()),
            "garbage" => return wire.write("this is not HTTP\r\n\r\n"),
            "hold" => hold(),
            "events" => {
                wire.write(format!("{chunked}9\r\ndata: 1\n\n\r\n"))?;
                hold();
                wire.write("9\r\ndata: 2\n\n\r\n0\r\n\r\n")?;
                continue;
            }
            "endless" => {
                wire.write(chunked)?;
                let chunk = format!("10000\r\n{}\r\n", "x".repeat(0x10000));
                return std::iter::repeat(&chunk).try_for_each(|chunk| wire.write(chunk));
            }
            "" if request.header("upgrade") == "websocket" => {
                wire.write("HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")?;
                return Ok(std::io::copy(&mut wire.0, &mut &*stream).map(drop)?);
            }
            _ => {}
        }
        let status: u16 = behaviour.parse().unwrap_or(200);
        let body = body.map_or_else(|| [request.head.as_bytes(), &request.body].concat(), String::into_bytes);
        let more: String = request.headers("x-answer").into_iter().flat_map(|it| [it, "\r\n"]).collect();
        let head = format!(
            "HTTP/1.1 {status} Any\r\nx-instance: {id}\r\nx-client: {client}\r\nContent-Length: {}\r\n{more}\r\n",
            body.len()
        );
        let has_body = !request.head.starts_with("HEAD ") && !matches!(status, 204 | 304);
        wire.write([head.as_bytes(), if has_body { &body } else { &[] }].concat())?;
    }
}
