//! Tracked flows kept in the state directory over a restart of the daemon.
//!
//! The file is replaced atomically every few seconds while flows change, and once more after forwarding stops. Its timestamp is CLOCK_BOOTTIME with the
//! boot id, so jumps of the wall clock have no effect. A file from an earlier boot is ignored: its containers are gone and their
//! addresses may be reused, so a restored flow could reach a stranger. Surviving connections of networks behind this host are picked up
//! mid-stream if the rules allow them.
//!
//! Layout, big-endian: magic (8 bytes), version (2), marks (2), boot id (16), host id (16), time in milliseconds (8), flows
//! of [`FLOW_BYTES`] each, BLAKE2s-256 of all before (32).

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use blake2::{Blake2s256, Digest};
use overlay_dataplane::{Conntrack, FLOW_BYTES, RestoreCounts, SaveCursor, SavePass, SavedWhile};
use overlay_wire::HostId;

pub(crate) use saver::SaveMetrics;
pub(crate) use saver::{FlowSaver, SaverParts};

mod saver;
#[cfg(test)]
mod tests;

/// The file in the state directory.
const FILE: &str = "flows.state";
const MAGIC: [u8; 8] = *b"ovlflows";
const VERSION: u16 = 1;
const HEADER_BYTES: usize = 52;
const CHECKSUM_BYTES: usize = 32;
/// The most flows saved, assured ones first: the default size of the table, about 35 MB.
const MAX_FLOWS: usize = 262_144;
/// Marks a possibly incomplete file: packets were still passing, or not all flows fit.
const MARK_RUNNING: u16 = 1;

/// Why a file is not used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FlowFileError {
    /// The file cannot be read or written.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// Another user owns the file.
    #[error("it belongs to user {owner}, not to user {own}")]
    Owner {
        /// The owner.
        owner: u32,
        /// This process.
        own: u32,
    },
    /// A directory, device or pipe.
    #[error("it is not a regular file")]
    Kind,
    /// Larger than any file we write, or too short to be one.
    #[error("{0} bytes are not the size of such a file")]
    Size(u64),
    /// The magic number is wrong.
    #[error("it is not a file of flows")]
    Magic,
    /// A later release wrote it.
    #[error("it has version {0}, this release knows {VERSION}")]
    Newer(u16),
    /// Damaged.
    #[error("its checksum is wrong")]
    Checksum,
    /// Another host wrote it.
    #[error("host {0} wrote it")]
    OtherHost(HostId),
}

/// A reading of the boot clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BootTime {
    /// The boot id.
    pub boot: [u8; 16],
    /// Time since its start, sleep included.
    pub elapsed: Duration,
}

impl BootTime {
    /// Reads the clock.
    ///
    /// # Errors
    /// When the kernel does not name its boot.
    pub(crate) fn now() -> std::io::Result<Self> {
        let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
        let digits: String = text.trim().chars().filter(|c| *c != '-').collect();
        let boot = u128::from_str_radix(&digits, 16).map_err(|_| std::io::ErrorKind::InvalidData)?.to_be_bytes();
        Ok(Self { boot, elapsed: overlay_forwarder::clock::since_boot() })
    }
}

/// The result of loading the file.
#[derive(Debug)]
pub(crate) enum LoadedFlows {
    /// There is no file.
    Nothing,
    /// It was written before this boot, or says it was written later than now.
    EarlierBoot,
    /// Flows.
    Flows {
        /// As [`Conntrack::restore`] reads them.
        bytes: Vec<u8>,
        /// Whether packets may have passed since.
        saved: SavedWhile,
        /// How long ago they were written.
        gap: Duration,
    },
}

/// The file of flows of one host.
#[derive(Clone, Debug)]
pub(crate) struct FlowStore {
    directory: PathBuf,
    host: HostId,
    uid: u32,
}

impl FlowStore {
    /// The file in this state directory; `uid` is the user we run as.
    #[must_use]
    pub(crate) fn new(directory: &Path, host: HostId, uid: u32) -> Self {
        Self { directory: directory.to_owned(), host, uid }
    }

    fn path(&self) -> PathBuf {
        self.directory.join(FILE)
    }

    /// Reads and checks the file.
    ///
    /// # Errors
    /// When it is not a whole file of this host and version.
    pub(crate) fn load(&self, clock: BootTime) -> Result<LoadedFlows, FlowFileError> {
        // Do not follow a link or block on a pipe.
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
        let file = match OpenOptions::new().read(true).custom_flags(flags).open(self.path()) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(LoadedFlows::Nothing),
            Err(error) if error.raw_os_error() == Some(libc::ELOOP) => return Err(FlowFileError::Kind),
            Err(error) => return Err(error.into()),
        };
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Err(FlowFileError::Kind);
        }
        if metadata.uid() != self.uid {
            return Err(FlowFileError::Owner { owner: metadata.uid(), own: self.uid });
        }
        let most = (HEADER_BYTES + MAX_FLOWS * FLOW_BYTES + CHECKSUM_BYTES) as u64;
        if metadata.len() > most {
            return Err(FlowFileError::Size(metadata.len()));
        }
        let mut bytes = Vec::with_capacity(metadata.len() as usize + 1);
        file.take(most + 1).read_to_end(&mut bytes)?;
        self.parse(bytes, clock)
    }

    fn parse(&self, mut bytes: Vec<u8>, clock: BootTime) -> Result<LoadedFlows, FlowFileError> {
        let size = FlowFileError::Size(bytes.len() as u64);
        let Some(magic) = bytes.first_chunk::<8>() else { return Err(size) };
        if *magic != MAGIC {
            return Err(FlowFileError::Magic);
        }
        let Some(header) = FlowFileHeader::parse(&bytes) else { return Err(size) };
        // Check the version first, because a later one may keep its checksum elsewhere.
        if header.version > VERSION {
            return Err(FlowFileError::Newer(header.version));
        }
        let Some(end) = bytes.len().checked_sub(CHECKSUM_BYTES).filter(|end| *end >= HEADER_BYTES) else {
            return Err(size);
        };
        if Blake2s256::digest(&bytes[..end]).as_slice() != &bytes[end..] {
            return Err(FlowFileError::Checksum);
        }
        if header.host != self.host {
            return Err(FlowFileError::OtherHost(header.host));
        }
        let Some(gap) = clock.elapsed.checked_sub(header.written).filter(|_| header.boot == clock.boot) else {
            return Ok(LoadedFlows::EarlierBoot);
        };
        bytes.truncate(end);
        bytes.drain(..HEADER_BYTES);
        let saved = if header.marks & MARK_RUNNING == 0 { SavedWhile::Stopped } else { SavedWhile::Running };
        Ok(LoadedFlows::Flows { bytes, saved, gap })
    }

    /// Saves the table's flows, and returns their number.
    ///
    /// # Errors
    /// When the file cannot be written; the one before it stays.
    pub(crate) fn save(&self, table: &Conntrack, saved: SavedWhile) -> std::io::Result<usize> {
        overlay_config::durable::replace(&self.path(), "new", 0o600, |file| self.write(file, table, saved))
    }

    fn write(&self, file: &mut File, table: &Conntrack, saved: SavedWhile) -> std::io::Result<usize> {
        let clock = BootTime::now()?;
        let now = Instant::now();
        // The header is written first, so judge by the table's size rather than walk it twice.
        let fits = table.len() <= MAX_FLOWS;
        let marks = if saved == SavedWhile::Stopped && fits { 0 } else { MARK_RUNNING };
        let header =
            FlowFileHeader { version: VERSION, marks, boot: clock.boot, host: self.host, written: clock.elapsed };
        let mut hash = Blake2s256::new();
        let mut put = |bytes: &[u8]| {
            hash.update(bytes);
            file.write_all(bytes)
        };
        put(&header.emit())?;
        let mut left = MAX_FLOWS;
        let mut flows = Vec::new();
        for pass in [SavePass::Assured, SavePass::Others] {
            let mut cursor = SaveCursor::default();
            let mut more = true;
            while more && left > 0 {
                more = table.save(pass, &mut cursor, now, &mut flows);
                flows.truncate(left * FLOW_BYTES);
                left -= flows.len() / FLOW_BYTES;
                put(&flows)?;
                flows.clear();
            }
        }
        file.write_all(&hash.finalize())?;
        Ok(MAX_FLOWS - left)
    }

    /// Restores the last run's flows before the first packet, and returns a one-sentence summary.
    ///
    /// # Errors
    /// A sentence that gives the cause. The daemon starts anyway.
    pub(crate) fn restore(&self, table: &Conntrack) -> Result<Option<String>, String> {
        let shown = self.path().display().to_string();
        let outcome = BootTime::now().map_err(FlowFileError::from).and_then(|clock| self.load(clock));
        let restored = match outcome {
            Ok(LoadedFlows::Nothing) => return Ok(None),
            Ok(LoadedFlows::EarlierBoot) => Ok(Some(format!("{shown} is of an earlier boot and is not used"))),
            Ok(LoadedFlows::Flows { bytes, saved, gap }) => {
                let restored = table.restore(&bytes, saved, gap, Instant::now());
                Ok(Some(summary(restored, saved, gap)))
            }
            Err(error) => {
                Err(format!("{shown} is not used and no flow is restored: {error}{}", self.set_aside(&error)))
            }
        };
        // Packets pass from now on, so a file marked as saved after a stop must not remain.
        if let Err(error) = self.save(table, SavedWhile::Running) {
            let _ = std::fs::remove_file(self.path());
            return Err(format!("flows cannot be saved: {error}"));
        }
        restored
    }

    /// Renames a newer release's file so that it is not overwritten, and returns a note for the message.
    fn set_aside(&self, error: &FlowFileError) -> String {
        if !matches!(error, FlowFileError::Newer(_)) {
            return String::new();
        }
        let aside = self.path().with_extension("state.newer");
        match std::fs::rename(self.path(), &aside) {
            Ok(()) => format!("; it is kept as {}", aside.display()),
            Err(error) => format!("; it cannot be kept: {error}"),
        }
    }
}

fn summary(restored: RestoreCounts, saved: SavedWhile, gap: Duration) -> String {
    let how = match saved {
        SavedWhile::Stopped => "since the last stop",
        SavedWhile::Running => "after they were last saved",
    };
    let RestoreCounts { flows, expired, refused } = restored;
    format!("{flows} flows restored {:.1} s {how}; {expired} had expired, {refused} did not fit", gap.as_secs_f64())
}

struct FlowFileHeader {
    version: u16,
    marks: u16,
    boot: [u8; 16],
    host: HostId,
    written: Duration,
}

impl FlowFileHeader {
    fn emit(&self) -> [u8; HEADER_BYTES] {
        let mut out = [0; HEADER_BYTES];
        let written = u64::try_from(self.written.as_millis()).unwrap_or(u64::MAX);
        out[..8].copy_from_slice(&MAGIC);
        out[8..10].copy_from_slice(&self.version.to_be_bytes());
        out[10..12].copy_from_slice(&self.marks.to_be_bytes());
        out[12..28].copy_from_slice(&self.boot);
        out[28..44].copy_from_slice(&self.host.0);
        out[44..].copy_from_slice(&written.to_be_bytes());
        out
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let header: &[u8; HEADER_BYTES] = bytes.first_chunk()?;
        let number = |at: usize| header[at..].first_chunk().map(|number| u16::from_be_bytes(*number));
        Some(Self {
            version: number(8)?,
            marks: number(10)?,
            boot: *header[12..].first_chunk()?,
            host: HostId(*header[28..].first_chunk()?),
            written: Duration::from_millis(u64::from_be_bytes(*header[44..].first_chunk()?)),
        })
    }
}
