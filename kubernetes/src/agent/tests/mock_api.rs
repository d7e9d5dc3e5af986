//! An API server on loopback that lists one object a page, watches, takes events, and fails on demand.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// The wait that an answer with status 429 asks for.
pub(super) const RETRY_AFTER_S: u64 = 2;

/// How requests fail. Setting one also ends the watches under way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// All are answered with this status.
    Status(u16),
    /// Watches are, while lists work.
    WatchStatus(u16),
    /// The pages of a list after the first are.
    LaterPages(u16),
    /// The connection is closed without an answer.
    Hangup,
    /// The answer waits until the fault is over.
    Stall,
}

#[derive(Debug, Default)]
struct Contents {
    /// By resource and name.
    objects: BTreeMap<(String, String), Value>,
    /// The resource and watch event of each version, counted from 1.
    history: Vec<(String, Value)>,
    /// By resource, the version before which watches get 410.
    compacted: BTreeMap<String, usize>,
    /// By the end of the path, such as a resource; the empty one stands for all.
    faults: BTreeMap<String, Fault>,
    /// The resource whose watches stay open and say nothing.
    frozen: Option<String>,
    /// Whether a list can be asked for as a watch.
    has_streams: bool,
    watches: usize,
    lists: BTreeMap<String, usize>,
    requests: BTreeMap<String, usize>,
    events: Vec<Value>,
}

impl Contents {
    fn fault(&self, path: &str) -> Option<Fault> {
        let own = self.faults.iter().find(|(end, _)| path.ends_with(&format!("/{end}"))).map(|(_, fault)| fault);
        own.or(self.faults.get("")).copied()
    }

    fn record(&mut self, resource: &str, change: &str, object: &mut Value) {
        object["metadata"]["resourceVersion"] = json!((self.history.len() + 1).to_string());
        self.history.push((resource.to_owned(), json!({"type": change, "object": object})));
    }
}

type Shared = Arc<watch::Sender<Contents>>;

pub(super) struct MockApi {
    address: SocketAddr,
    contents: Shared,
}

impl MockApi {
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let api = Self { address: listener.local_addr().unwrap(), contents: Arc::default() };
        let contents = api.contents.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(BufReader::new(stream), contents.clone()));
            }
        });
        api
    }

    pub(super) fn client(&self) -> kube::Client {
        crate::api::client(kube::Config::new(format!("http://{}", self.address).parse().unwrap())).unwrap()
    }

    pub(super) fn put(&self, resource: &str, mut object: Value) {
        self.contents.send_modify(|contents| {
            contents.record(resource, "MODIFIED", &mut object);
            let name = object["metadata"]["name"].as_str().unwrap().to_owned();
            contents.objects.insert((resource.to_owned(), name), object);
        });
    }

    pub(super) fn remove(&self, resource: &str, name: &str) {
        self.contents.send_modify(|contents| {
            let mut object = contents.objects.remove(&(resource.to_owned(), name.to_owned())).unwrap();
            contents.record(resource, "DELETED", &mut object);
        });
    }

    /// Makes the watches of a resource lag until [`Self::thaw`], while its lists are up to date.
    pub(super) fn freeze(&self, resource: &str) {
        self.contents.send_modify(|contents| contents.frozen = Some(resource.to_owned()));
    }

    pub(super) fn thaw(&self) {
        self.contents.send_modify(|contents| contents.frozen = None);
    }

    /// Deletes an object so that only a new list shows it.
    pub(super) fn remove_and_compact(&self, resource: &str, name: &str) {
        self.contents.send_modify(|contents| {
            contents.objects.remove(&(resource.to_owned(), name.to_owned())).unwrap();
            contents.history.push((String::new(), Value::Null));
            contents.compacted.insert(resource.to_owned(), contents.history.len());
        });
    }

    pub(super) fn offer_streams(&self) {
        self.contents.send_modify(|contents| contents.has_streams = true);
    }

    /// Forgets all changes so far, as a restart does.
    pub(super) fn compact_all(&self) {
        self.contents.send_modify(|contents| {
            contents.compacted = contents.requests.keys().map(|it| (it.clone(), contents.history.len())).collect();
        });
    }

    /// Goes back to the first version.
    pub(super) fn erase(&self) {
        self.contents.send_modify(|contents| contents.history.clear());
    }

    /// How many watches were accepted.
    pub(super) fn watches(&self) -> usize {
        self.contents.borrow().watches
    }

    pub(super) fn all_lists(&self) -> usize {
        self.contents.borrow().lists.values().sum()
    }

    pub(super) fn fail(&self, resource: &str, fault: Option<Fault>) {
        self.contents.send_modify(|contents| {
            contents.faults.remove(resource);
            contents.faults.extend(fault.map(|fault| (resource.to_owned(), fault)));
        });
    }

    /// How many lists were begun.
    pub(super) fn lists(&self, resource: &str) -> usize {
        self.contents.borrow().lists.get(resource).copied().unwrap_or(0)
    }

    /// How many requests have come, whatever their outcome.
    pub(super) fn requests(&self, resource: &str) -> usize {
        self.contents.borrow().requests.get(resource).copied().unwrap_or(0)
    }

    pub(super) fn events(&self) -> Vec<Value> {
        self.contents.borrow().events.clone()
    }
}

type Stream = BufReader<TcpStream>;

async fn serve(mut stream: Stream, contents: Shared) -> io::Result<()> {
    let (target, body) = read_request(&mut stream).await?;
    let (path, query) = target.split_once('?').unwrap_or((&target, ""));
    let resource = path.rsplit('/').next().unwrap();
    let number = |name: &str| query.split('&').find_map(|pair| pair.strip_prefix(name)?.parse::<usize>().ok());
    let (is_watch, page) = (query.contains("watch=true"), number("continue=").unwrap_or(0));
    contents.send_modify(|contents| *contents.requests.entry(resource.to_owned()).or_default() += 1);
    let fault = contents.subscribe().wait_for(|it| it.fault(path) != Some(Fault::Stall)).await.unwrap().fault(path);
    match fault {
        Some(Fault::Hangup) => return Ok(()),
        Some(Fault::Status(code)) => return respond(&mut stream, code, &status(code)).await,
        Some(Fault::WatchStatus(code)) if is_watch => return respond(&mut stream, code, &status(code)).await,
        Some(Fault::LaterPages(code)) if page > 0 => return respond(&mut stream, code, &status(code)).await,
        _ => {}
    }
    if resource == "events" {
        let event: Value = serde_json::from_slice(&body)?;
        contents.send_modify(|contents| contents.events.push(event.clone()));
        return respond(&mut stream, 201, &event).await;
    }
    if query.contains("sendInitialEvents=true") {
        let lines = streamed(&contents.borrow(), resource);
        let Some(lines) = lines else { return respond(&mut stream, 422, &status(422)).await };
        return stream.write_all(format!("{}{lines}", head(200)).as_bytes()).await;
    }
    if is_watch {
        contents.send_modify(|contents| contents.watches += 1);
        return follow(&mut stream, &contents, path, number("resourceVersion=").unwrap()).await;
    }
    contents.send_modify(|contents| *contents.lists.entry(resource.to_owned()).or_default() += usize::from(page == 0));
    let list = list_page(&contents.borrow(), resource, page);
    respond(&mut stream, 200, &list).await
}

async fn read_request(stream: &mut Stream) -> io::Result<(String, Vec<u8>)> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body).await?;
    Ok((head.split(' ').nth(1).unwrap().to_owned(), body))
}

fn list_page(contents: &Contents, resource: &str, page: usize) -> Value {
    let mut objects = contents.objects.iter().filter(|((kind, _), _)| kind == resource).map(|(_, it)| it).skip(page);
    let items = Vec::from_iter(objects.next());
    let next = objects.next().map(|_| (page + 1).to_string());
    json!({"metadata": {"resourceVersion": contents.history.len().to_string(), "continue": next}, "items": items})
}

fn streamed(contents: &Contents, resource: &str) -> Option<String> {
    let objects = contents.objects.iter().filter(|((kind, _), _)| kind == resource);
    let annotations = json!({"k8s.io/initial-events-end": "true"});
    let metadata = json!({"resourceVersion": contents.history.len().to_string(), "annotations": annotations});
    let end = json!({"type": "BOOKMARK", "object": {"kind": "Any", "apiVersion": "v1", "metadata": metadata}});
    let events = objects.map(|(_, object)| json!({"type": "ADDED", "object": object})).chain([end]);
    contents.has_streams.then(|| events.map(|event| format!("{event}\n")).collect())
}

async fn follow(stream: &mut Stream, contents: &Shared, path: &str, mut version: usize) -> io::Result<()> {
    let resource = path.rsplit('/').next().unwrap();
    stream.write_all(head(200).as_bytes()).await?;
    let mut changes = contents.subscribe();
    let fault_at_start = changes.borrow().fault(path);
    loop {
        let mut lines = String::new();
        {
            let contents = changes.borrow_and_update();
            if contents.fault(path).is_some_and(|fault| Some(fault) != fault_at_start) {
                return Ok(());
            }
            if contents.compacted.get(resource).is_some_and(|oldest| version < *oldest) {
                lines += &format!("{}\n", json!({"type": "ERROR", "object": status(410)}));
            }
            if contents.frozen.as_deref() != Some(resource) {
                for (_, event) in contents.history.iter().skip(version).filter(|(kind, _)| kind == resource) {
                    lines += &format!("{event}\n");
                }
                version = version.max(contents.history.len());
            }
        }
        stream.write_all(lines.as_bytes()).await?;
        changes.changed().await.unwrap();
    }
}

fn status(code: u16) -> Value {
    json!({"kind": "Status", "status": "Failure", "code": code, "message": "as the test asked"})
}

fn head(code: u16) -> String {
    let wait = if code == 429 { format!("retry-after: {RETRY_AFTER_S}\r\n") } else { String::new() };
    format!("HTTP/1.1 {code} Mock\r\n{wait}content-type: application/json\r\nconnection: close\r\n\r\n")
}

async fn respond(stream: &mut Stream, code: u16, body: &Value) -> io::Result<()> {
    stream.write_all(format!("{}{body}", head(code)).as_bytes()).await
}
