//! `larder load`: stores the items of an archive.
//!
//! This file opens the input and reports the result. `loader.rs` distributes the records, `target.rs` stores them in
//! one server, and `stored_keys.rs` tells the items of this load from those of clients. Archives are
//! decrypted and decompressed on the fly, after `checksum.rs` has verified them.

mod loader;
mod stored_keys;
mod target;

use std::fs::File;
use std::io::{self, BufRead, IsTerminal, Read};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::exit;
use std::sync::Arc;
use std::thread;

use clap::Args;
use parking_lot::Mutex;
use serde_json::{Value, json};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use super::archive_key::ArchiveKey;
use super::checksum;
use super::encoding::{ArchiveFormat, DecodedArchive};
use super::reader::{Archive, is_unmarked_end};
use crate::client::cluster_stats::ClusterStats;
use crate::client::key::{Key, shown};
use crate::client::output::progress::TransferProgress;
use crate::client::suspension::DeferredSuspension;
use crate::client::{CliContext, ClientError, ClientResult};
use crate::report::units;
use loader::{ArchiveLoader, BatchState};
use target::Target;

/// Returns the file named on the command line, or `None` for standard input or output (no argument, or `-`).
pub(crate) fn named_file(file: Option<&Path>) -> Option<&Path> {
    file.filter(|path| path.as_os_str() != "-")
}

#[derive(Args)]
pub(crate) struct LoadArgs {
    /// Input file, optionally compressed or encrypted [default: -, standard input]
    file: Option<PathBuf>,
    /// Succeed although items exist already, and skip stale ones of the archive
    #[arg(long)]
    add: bool,
    /// Overwrite existing items
    #[arg(long, conflicts_with = "add")]
    replace: bool,
    /// Skip all items up to and including this key; an interrupted load prints it
    #[arg(long, value_name = "KEY")]
    after: Option<Key>,
    /// Load only an archive that is encrypted with the key in this file
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl LoadArgs {
    fn mode(&self) -> LoadMode {
        match (self.add, self.replace) {
            (true, _) => LoadMode::Add,
            (_, true) => LoadMode::Replace,
            _ => LoadMode::Keep,
        }
    }
}

/// What happens to a record whose key exists.
#[derive(Clone, Copy, Eq, PartialEq)]
enum LoadMode {
    /// The record replaces only an earlier record of this load. Otherwise it is skipped, and the command fails.
    Keep,
    /// The record is skipped.
    Add,
    Replace,
}

#[derive(Default)]
struct LoadCounts {
    sent: u64,
    size: u64,
    /// Items that were not stored because the key already existed.
    present: u64,
    /// Expired items, and skipped stale ones.
    expired: u64,
    /// Items that were skipped because the server is their replica node.
    replicas: u64,
    refused: u64,
    error: String,
}

/// Opens the file, or else standard input. Returns it with its size, or with 0 if that is unknown.
fn open_verified(
    context: &CliContext,
    file: Option<&Path>,
    key: Option<&ArchiveKey>,
) -> ClientResult<(Box<dyn Read>, u64)> {
    Ok(match file {
        None if io::stdin().is_terminal() => {
            return Err(ClientError::usage(
                "name the file of an archive, or write one into standard input",
            ));
        }
        None => {
            let stdin = io::stdin().as_fd().try_clone_to_owned()?;
            checksum::verify_file(context, &stdin.into(), key)?;
            (Box::new(io::stdin().lock()), 0)
        }
        Some(path) if path.is_dir() => {
            let advice = "this is a directory; name one of the archives in it";
            return Err(ClientError::file(path)(io::Error::new(
                io::ErrorKind::IsADirectory,
                advice,
            )));
        }
        Some(path) => {
            let file = File::open(path).map_err(ClientError::file(path))?;
            checksum::verify_file(context, &file, key)?;
            let size = file.metadata().map_err(ClientError::file(path))?.len();
            (Box::new(file), size)
        }
    })
}

pub(crate) fn run(context: &CliContext, options: &LoadArgs) -> ClientResult<()> {
    let file = named_file(options.file.as_deref());
    let key = options
        .key_file
        .as_deref()
        .map(ArchiveKey::named)
        .transpose()?;
    let (input, size) = open_verified(context, file, key.as_ref())?;
    let mut input = DecodedArchive::open(input, key.as_ref())?;
    if key.is_some() && !input.is_encrypted && !input.records.fill_buf()?.is_empty() {
        return Err(ClientError::local(
            "the archive is not encrypted, so anyone could have written it; if you trust it, omit --key-file",
        ));
    }
    let is_compressed = input.format == ArchiveFormat::Gzip;
    // The uncompressed size is unknown, so progress has no percentage.
    let total = if is_compressed { 0 } else { size };
    let can_yield_wrong_values = is_compressed && !input.is_encrypted;
    let mut archive = Archive::new(input.records);
    let loader = Arc::new(Mutex::new(ArchiveLoader::new(context, options.mode())?));
    report_interrupt(context, &loader)?;
    context.progress.clear();
    let progress = TransferProgress::new(&context.progress, total);
    // Show no progress when reading a pipe: the writer may be `larder dump`, which shows its own on the same terminal.
    let progress_shown = file.is_some().then_some(&progress);
    let after = options.after.as_deref();
    let mut result = store_all(&mut archive, &loader, after, progress_shown);
    let mut loader = loader.lock();
    if can_yield_wrong_values
        && let Err(error) = &result
        && checksum::is_damage(error)
        && loader.stored_up_to.take().is_some()
    {
        result = Err(checksum::damaged_after_storing(error));
    }
    report(context, &mut loader, result)
}

/// Makes Ctrl-C and SIGTERM complete the current batches, report and exit. A separate thread waits for the signals,
/// because the load may be blocked on its input.
fn report_interrupt(context: &CliContext, loader: &Arc<Mutex<ArchiveLoader>>) -> ClientResult<()> {
    if context.access.interrupt.is_caught() {
        // At the prompt, Ctrl-C makes the load return an error instead of exiting.
        return Ok(());
    }
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let loader = Arc::downgrade(loader);
    let context = context.clone();
    // The thread outlives the load, and must not let Ctrl-Z suspend a later listing.
    let _inherited = DeferredSuspension::begin();
    thread::Builder::new().spawn(move || {
        if signals.forever().next().is_none() {
            return;
        }
        let loader = loader.upgrade();
        // Hold the lock until exit, so that the load cannot advance past the reported key.
        let mut loader = loader.as_ref().map(|loader| loader.lock());
        if let Some(loader) = &mut loader
            && !loader.is_reported
        {
            // If a server fails now, the report says that further items may be stored.
            drop(loader.finish());
            drop(report(&context, loader, Err(ClientError::Interrupted)));
        }
        exit(ClientError::Interrupted.report("", context.json).into());
    })?;
    Ok(())
}

fn store_all(
    archive: &mut Archive<impl BufRead>,
    loader: &Mutex<ArchiveLoader>,
    after: Option<&[u8]>,
    progress: Option<&TransferProgress<'_>>,
) -> ClientResult<()> {
    let mut value = Vec::new();
    if let Some(after) = after {
        let missing = || {
            let key = shown(after);
            ClientError::NamesNotFound(format!("{key} in the archive; nothing was stored"))
        };
        while archive.next(&mut value)?.ok_or_else(missing)?.key != after {}
    }
    loop {
        // Complete records of an interrupted archive are stored, too.
        let next = archive.next(&mut value);
        let mut loader = loader.lock();
        let Ok(Some(record)) = next else {
            loader.finish()?;
            return next.map(|_| ());
        };
        let state = loader.put(record, &value);
        if state.is_err() {
            loader.finish()?;
        }
        if state? == BatchState::Full {
            loader.send_and_read()?;
            let counts = &loader.counts;
            if let Some(progress) = progress {
                progress.update(counts.sent, counts.size, archive.offset);
            }
        }
    }
}

/// Prints the summary and every reason for a failure, except the one that it returns. `end` is how the input has ended.
fn report(
    context: &CliContext,
    loader: &mut ArchiveLoader,
    end: ClientResult<()>,
) -> ClientResult<()> {
    loader.is_reported = true;
    show_summary(context, loader)?;
    warn_about_replication(context, loader);
    let counts = &loader.counts;
    // The first of them decides the exit code.
    let mut errors = Vec::new();
    if let Err(error) = end {
        if !is_unmarked_end(&error) {
            advise_continuation(context, loader);
        }
        errors.push(error);
    }
    if counts.refused > 0 {
        let items = units::counted(counts.refused, "item");
        errors.push(ClientError::refused(format!("{items}: {}", counts.error)));
    }
    if counts.present > 0 && loader.mode == LoadMode::Keep {
        if let Some(cause) = loader.stored_keys.failure() {
            context.warn(&format!(
                "cannot recognize keys that the archive has twice: {cause}"
            ));
        }
        errors.push(ClientError::ConditionFailed(
            "existing items were kept instead of those of the archive: --replace overwrites them, and --add keeps them without this error",
        ));
        // Every text dump ends in that error, so scripts have to ignore it.
        if is_unmarked_end(&errors[0]) {
            errors.reverse();
        }
    }
    for error in errors.iter().skip(1) {
        context.warn(&error.to_string());
    }
    errors.into_iter().next().map_or(Ok(()), Err)
}

fn advise_continuation(context: &CliContext, loader: &ArchiveLoader) {
    let Some(key) = &loader.stored_up_to else {
        return;
    };
    let key = shown(key);
    let is_exact = loader.targets.iter().all(Target::is_idle);
    context.warn(&match is_exact || loader.mode != LoadMode::Keep {
        true => format!("stored up to {key}; continue with --after {key}"),
        false => {
            format!("stored up to {key}, and perhaps further; continue with --after {key} --add")
        }
    });
}

fn show_summary(context: &CliContext, loader: &mut ArchiveLoader) -> ClientResult<()> {
    let seconds = loader.begun.elapsed().as_secs_f64();
    let evicted: u64 = loader.targets.iter_mut().map(Target::count_evictions).sum();
    let counts = &loader.counts;
    let stored: u64 = loader.targets.iter().map(|target| target.stored).sum();
    let took = units::duration_us(seconds * 1e6);
    let mut text = format!("{} stored in {took}", units::counted(stored, "item"));
    for (count, what) in [
        (counts.present, "there already"),
        (counts.expired, "expired"),
        (counts.refused, "refused"),
        (evicted, "evicted meanwhile"),
    ] {
        if count > 0 {
            text.push_str(&format!(", {} {what}", units::count(count)));
        }
    }
    text.push('\n');
    let mut summary = json!({
        "items": stored, "value_bytes": counts.size, "present": counts.present,
        "replicas": counts.replicas, "expired": counts.expired,
        "refused": counts.refused, "evicted": evicted, "seconds": seconds,
    });
    if loader.targets.len() > 1 {
        let each = loader.targets.iter().map(|target| {
            let server = target.server.to_string();
            let stored = target.stored;
            text.push_str(&format!("{server}: {stored}\n"));
            json!({ "server": server, "items": stored })
        });
        summary["servers"] = Value::Array(each.collect());
    }
    context.progress.clear();
    context.show((text, summary))
}

fn warn_about_replication(context: &CliContext, loader: &mut ArchiveLoader) {
    for connection in loader
        .targets
        .iter_mut()
        .filter_map(Target::idle_connection)
    {
        if let Ok(stats) = ClusterStats::read(connection)
            && let Some(pair) = stats.metrics.pair
            && pair.is_peer_behind()
        {
            context.warn(&format!(
                "{} does not have all of these items yet, so a failover would lose some. `larder cluster nodes` shows \
                 when it is current",
                pair.peer
            ));
        }
    }
    if loader.counts.replicas > 0 {
        context.warn(&format!(
            "{} items were skipped, because replication (--copies) would overwrite them on their primary nodes. To \
             restore them there, use --cluster --placement CLIENT",
            units::count(loader.counts.replicas)
        ));
    }
}
