//! Names a disk that holds the daemon up. Changes wait for their `fsync`, and `status` must not wait with them.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use overlay_config::durable;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;

/// How long `status` waits for an answer that queues behind a write.
const STALL_TIMEOUT: Duration = Duration::from_millis(400);
/// A write that takes so long makes the engines' calls fail.
const SLOW_WRITE: Duration = Duration::from_secs(4);
/// How long such a write is remembered.
const REMEMBER_FOR: Duration = Duration::from_secs(300);

/// Waits for an answer, unless that takes long while a write is under way.
pub(super) async fn unless_stalled<T>(answer: impl Future<Output = T>) -> Option<T> {
    let mut answer = pin!(answer);
    loop {
        match tokio::time::timeout(STALL_TIMEOUT, &mut answer).await {
            Ok(answer) => return Some(answer),
            Err(_) if durable::oldest_write().is_some_and(|age| age >= STALL_TIMEOUT / 2) => return None,
            Err(_) => {}
        }
    }
}

pub(super) fn of_current_write(state_dir: &Path) -> Option<Problem> {
    durable::oldest_write().filter(|age| *age >= SLOW_WRITE).and_then(|_| of_stall(state_dir))
}

pub(super) fn of_stall(state_dir: &Path) -> Option<Problem> {
    let age = durable::oldest_write()?;
    Some(problem(state_dir, &format!("a write has been under way for {:.1} s", age.as_secs_f32())))
}

pub(super) fn of_recent_write(state_dir: &Path) -> Option<Problem> {
    let (ended, took) =
        durable::last_slow_write().filter(|(ended, took)| *took >= SLOW_WRITE && ended.elapsed() < REMEMBER_FOR)?;
    Some(problem(state_dir, &format!("a write took {} s, {} s ago", took.as_secs(), ended.elapsed().as_secs())))
}

fn problem(state_dir: &Path, symptom: &str) -> Problem {
    let device = device_of(state_dir).map(|name| format!(" ({name})")).unwrap_or_default();
    Problem {
        code: ProblemCode::DiskSlow.into(),
        what: format!("the disk of {}{device} is slow", state_dir.display()),
        why: format!("{symptom}; packets flow, but containers and changes wait for the disk"),
        next: "find its load or its fault with `iostat -x 1` and `dmesg`".to_owned(),
    }
}

fn device_of(path: &Path) -> Option<String> {
    let number = fs::metadata(path).ok()?.dev();
    let device = fs::read_link(format!("/sys/dev/block/{}:{}", libc::major(number), libc::minor(number))).ok()?;
    Some(device.file_name()?.to_string_lossy().into_owned())
}
