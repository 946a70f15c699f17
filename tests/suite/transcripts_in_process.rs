//! Runs the transcripts against sessions in process, with the input split at every byte.

use crate::support::in_process::{Arrival, InProcess, config};
use crate::support::scale::everyday_or;
use crate::transcripts::{flags, run_all};

/// Longer blocks are split only at their first bytes.
const SPLIT_POSITION_MAX: usize = 300;

/// Larger transcripts are split at fewer positions, in bytes.
const FINE_SPLIT_SIZE_MAX: usize = 20_000;

/// Positions at which to split blocks of up to `size` bytes.
fn split_positions(size: usize) -> impl Iterator<Item = usize> {
    let step = 1 + size / FINE_SPLIT_SIZE_MAX * 10;
    (0..=size.min(SPLIT_POSITION_MAX)).step_by(step * everyday_or(7, 1))
}

#[test]
fn sessions_answer_as_written() {
    run_all(|transcript| {
        let mut wire = InProcess::start(&config(&flags(transcript)), Arrival::Whole);
        transcript.with_larder(&mut wire)
    });
}

#[test]
fn sessions_answer_a_transcript_sent_as_one_pipeline() {
    run_all(|transcript| {
        let Some(pipeline) = transcript.as_one_pipeline() else {
            return Ok(());
        };
        let mut wire = InProcess::start(&config(&flags(transcript)), Arrival::Whole);
        pipeline.with_larder(&mut wire)
    });
}

#[test]
fn a_block_split_anywhere_gets_the_same_replies() {
    run_all(|transcript| {
        if transcript.whole {
            return Ok(());
        }
        let config = config(&flags(transcript));
        for at in split_positions(transcript.block_size_max()) {
            let mut wire = InProcess::start(&config, Arrival::SplitAt(at));
            transcript
                .with_larder(&mut wire)
                .map_err(|what| format!("cut after {at} bytes: {what}"))?;
        }
        Ok(())
    });
}

#[test]
fn a_pipeline_in_small_pieces_gets_the_same_replies() {
    run_all(|transcript| {
        if transcript.whole {
            return Ok(());
        }
        let pipeline = transcript.as_one_pipeline();
        let pipeline = pipeline.as_ref().unwrap_or(transcript);
        // Single bytes, or larger pieces for large transcripts, to limit the duration.
        let smallest = 1 + pipeline.block_size_max() / 20_000;
        let config = config(&flags(transcript));
        for size in [smallest, smallest + 1, smallest + 4, smallest + 96] {
            let mut wire = InProcess::start(&config, Arrival::Pieces(size));
            pipeline
                .with_larder(&mut wire)
                .map_err(|what| format!("in pieces of {size}: {what}"))?;
        }
        Ok(())
    });
}

#[test]
fn a_pipeline_split_anywhere_gets_the_same_replies() {
    run_all(|transcript| {
        let Some(pipeline) = transcript.as_one_pipeline() else {
            return Ok(());
        };
        let size = pipeline.block_size_max();
        if size > FINE_SPLIT_SIZE_MAX {
            return Ok(());
        }
        let config = config(&flags(transcript));
        // `a_block_split_anywhere...` covers every byte.
        for at in (0..=size).step_by(1 + size / everyday_or(20, 100)) {
            let mut wire = InProcess::start(&config, Arrival::SplitAt(at));
            pipeline
                .with_larder(&mut wire)
                .map_err(|what| format!("cut after {at} bytes: {what}"))?;
        }
        Ok(())
    });
}
