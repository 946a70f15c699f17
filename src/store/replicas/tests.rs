//! Tests of marks, serials, filtered flushes, the key scan and read tracking.
