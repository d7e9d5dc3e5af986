//! Servers that say their name, and clients that ask for it.

use anyhow::{Context as _, Result};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Container, Lab, load, netns, wait_for};
use std::collections::BTreeMap;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::fd::AsRawFd as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The port of every server.
pub const PORT: u16 = 8080;
/// The port of the service.
pub const FRONT: u16 = 80;
/// The timeout for steps that are not measured.
pub(super) const LIMIT: Duration = MAX_WAIT;
/// How long a client waits for a connection, and then for its answer.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

/// A server that answers with its name. Dropping it closes its port, as if its process was killed.
#[derive(Debug)]
pub struct Named {
    listener: TcpListener,
    thread: Option<JoinHandle<()>>,
}

impl Named {
    /// Listens on every address of a container.
    pub fn start(container: &Container) -> Result<Named> {
        Named::slow(container, Duration::ZERO)
    }

    /// One that takes its time for each answer.
    pub fn slow(container: &Container, pause: Duration) -> Result<Named> {
        let any = SocketAddr::new(IpAddr::from([0u8; 16]), PORT);
        let listener = netns::within(container.view.namespace(), || load::listen(any))?;
        let (accepting, name) = (listener.try_clone()?, container.name.clone());
        let thread = std::thread::spawn(move || {
            while let Ok((mut stream, _)) = accepting.accept() {
                let name = name.clone();
                let mut answer = move || {
                    let _ = stream.write_all(name.as_bytes());
                    let _ = stream.shutdown(std::net::Shutdown::Write);
                    // The client closes first where it can, so that no port here is kept by the connection. From one that was cut
                    // off nothing comes any more.
                    let _ = stream.set_read_timeout(Some(Duration::from_secs(1)));
                    let _ = stream.read(&mut [0; 1]);
                };
                if pause.is_zero() {
                    answer();
                } else {
                    std::thread::spawn(move || {
                        std::thread::park_timeout(pause);
                        answer();
                    });
                }
            }
        });
        Ok(Named { listener, thread: Some(thread) })
    }
}

impl Drop for Named {
    fn drop(&mut self) {
        // SAFETY: shutdown of an open listening socket; it wakes the accepting thread.
        unsafe { libc::shutdown(self.listener.as_raw_fd(), libc::SHUT_RDWR) };
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// The clients' results.
#[derive(Debug, Clone, Default)]
pub struct Met {
    /// How often each server answered.
    pub answers: BTreeMap<String, u64>,
    /// How long each connect took, in milliseconds.
    pub connects: Vec<f64>,
    /// The error of each failed request.
    pub errors: Vec<String>,
    /// How many of the errors are clients that gave up waiting.
    timeouts: usize,
}

impl Met {
    /// The slowest connect, in milliseconds.
    pub fn slowest(&self) -> f64 {
        self.connects.iter().copied().fold(0.0, f64::max)
    }

    /// Whether there were errors, and each was a client that gave up waiting.
    pub(super) fn has_only_timeouts(&self) -> bool {
        self.timeouts > 0 && self.timeouts == self.errors.len()
    }

    fn ask(&mut self, to: SocketAddr) {
        let began = Instant::now();
        let asked = load::connect(to, CLIENT_TIMEOUT).and_then(|mut stream| {
            self.connects.push(began.elapsed().as_secs_f64() * 1e3);
            let mut name = String::new();
            stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
            stream.read_to_string(&mut name).context("no answer")?;
            Ok(name)
        });
        match asked {
            Ok(name) if !name.is_empty() => *self.answers.entry(name).or_default() += 1,
            Ok(_) => self.errors.push("closed without an answer".to_owned()),
            Err(error) => {
                let kind = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
                self.timeouts += usize::from(matches!(kind, Some(ErrorKind::TimedOut | ErrorKind::WouldBlock)));
                self.errors.push(format!("{error:#} after {:?}", began.elapsed()));
            }
        }
    }
}

/// Sends `count` requests, one after the other.
pub fn ask(namespace: &str, to: SocketAddr, count: u64) -> Result<Met> {
    netns::within(namespace, || {
        let mut met = Met::default();
        (0..count).for_each(|_| met.ask(to));
        Ok(met)
    })
}

/// Clients that ask at a rate until they are stopped.
#[derive(Debug)]
pub struct Crowd {
    stop: Arc<AtomicBool>,
    asked: Arc<AtomicU64>,
    /// Held for reading during each question.
    asking: Arc<RwLock<()>>,
    threads: Vec<JoinHandle<Result<Met>>>,
}

impl Crowd {
    /// Starts the clients, each with `rate` questions a second.
    pub fn start(namespace: &str, to: SocketAddr, clients: u32, rate: u32) -> Crowd {
        let (stop, asked) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let asking = Arc::new(RwLock::new(()));
        let one = |_| {
            let asking = Arc::clone(&asking);
            let (stop, asked, namespace) = (Arc::clone(&stop), Arc::clone(&asked), namespace.to_owned());
            std::thread::spawn(move || {
                netns::within(&namespace, || {
                    let (mut met, mut due) = (Met::default(), Instant::now());
                    while !stop.load(Ordering::Relaxed) {
                        let question = asking.read().unwrap_or_else(PoisonError::into_inner);
                        met.ask(to);
                        drop(question);
                        asked.fetch_add(1, Ordering::Relaxed);
                        due += Duration::from_secs(1) / rate;
                        std::thread::park_timeout(due.saturating_duration_since(Instant::now()));
                    }
                    Ok(met)
                })
            })
        };
        let threads = (0..clients).map(one).collect();
        Crowd { stop, asked, asking, threads }
    }

    /// Waits until `count` more questions have been asked.
    pub fn wait_for_more(&self, count: u64) -> Result<()> {
        let goal = self.asked.load(Ordering::Relaxed) + count;
        wait_for("clients to ask", LIMIT, || (self.asked.load(Ordering::Relaxed) >= goal).then_some(()))?;
        Ok(())
    }

    /// Does something while no question is open.
    pub(super) fn between_questions<T>(&self, act: impl FnOnce() -> T) -> T {
        let _paused = self.asking.write().unwrap_or_else(PoisonError::into_inner);
        act()
    }

    /// Stops the clients, and returns their results.
    pub fn finish(mut self) -> Result<Met> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Met::default();
        for thread in self.threads.drain(..) {
            let met = thread.join().map_err(|_| anyhow::anyhow!("a client panicked"))??;
            met.answers.into_iter().for_each(|(name, count)| *all.answers.entry(name).or_default() += count);
            all.connects.extend(met.connects);
            all.errors.extend(met.errors);
            all.timeouts += met.timeouts;
        }
        Ok(all)
    }
}

impl Drop for Crowd {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

/// A service as a host sees it.
pub fn service(lab: &Lab, host: &str, name: &str) -> Result<serde_json::Value> {
    lab.ctl_json(host, &["service", "show", name])
}

/// Its IPv4 address, once a host knows `healthy` instances that may get connections.
pub fn address(lab: &Lab, host: &str, name: &str, healthy: usize) -> Result<SocketAddr> {
    let (found, _) = wait_for(&format!("{healthy} healthy instances of {name} on {host}"), LIMIT, || {
        let service = service(lab, host, name).ok()?;
        let vips = service["vips"].as_array()?;
        let ip: IpAddr = vips.iter().filter_map(|ip| ip.as_str()?.parse().ok()).find(IpAddr::is_ipv4)?;
        (usable(&service) == healthy).then_some(SocketAddr::new(ip, FRONT))
    })?;
    Ok(found)
}

/// How many instances may get connections.
pub fn usable(service: &serde_json::Value) -> usize {
    let instances = service["instances"].as_array().into_iter().flatten();
    let is_usable = |it: &&serde_json::Value| {
        it["reachable"] == true && it["health"] != "critical" && it["draining"] == false && it["ejected"] == false
    };
    instances.filter(is_usable).count()
}

/// Registers a container's server as an instance of `web`, checked every second.
pub fn register(lab: &Lab, host: &str, container: &Container) -> Result<()> {
    let place = format!("{}:{PORT}", container.v4);
    let words = ["instance", "add", "web", &place, "--id", &container.name, "--check-tcp", "-"];
    let times = ["--interval", "1s", "--timeout", "500ms", "--fall", "2", "--rise", "1"];
    lab.ctl_ok(host, &[&words[..], &times[..]].concat()).map(drop)
}
