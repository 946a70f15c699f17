//! Tests of the line decoder.

use super::*;
use crate::store::testing::NOW;

fn decode(line: &[u8]) -> Result<Request<'_>, LineRefusal> {
    super::decode(line, NOW).map_err(|undecoded| match undecoded {
        Undecoded::Line(refusal) => refusal,
        other => panic!("a whole line: {other:?}"),
    })
}

fn refused(line: &str) -> LineRefusal {
    decode(line.as_bytes()).expect_err(line)
}

#[test]
fn missing_arguments_are_bad_format_and_unknown_commands_are_errors() {
    let short = [
        "get\r\n",
        "get  \r\n",
        "gets\r\n",
        "gat 100\r\n",
        "gats\r\n",
        "set foo 0 0\r\n",
        "cas a 0 0 1\r\n",
        "incr k\r\n",
        "touch k\r\n",
        "delete\r\n",
        "mg\r\n",
        "ms quiet\r\n",
        "ms k x\r\n",
        "ma\r\n",
        "md\r\n",
        "me\r\n",
        "\r\n",
        "\n",
        " \n",
        "a\r\n",
        "mn\n",
    ];
    for line in short {
        assert_eq!(
            refused(line).error,
            Some(ProtocolError::BadFormat),
            "{line:?}"
        );
    }
    for line in [
        "ab\r\n",
        "   \r\n",
        "GET a\r\n",
        "configure\r\n",
        "getx a\r\n",
    ] {
        assert_eq!(
            refused(line).error,
            Some(ProtocolError::Unknown),
            "{line:?}"
        );
    }
}

#[test]
fn a_storage_line_without_a_usable_length_closes_the_connection() {
    for size in [
        "-1",
        "-2",
        "2147483647",
        "2147483648",
        "4294967295",
        "18446744073709551616",
        "3x",
        "+3",
    ] {
        for verb in ["set", "add", "replace", "append", "prepend", "cas"] {
            let line = format!("{verb} k 0 0 {size} 1 noreply\r\n");
            assert_eq!(refused(&line), LineRefusal::NO_LENGTH, "{line}");
        }
        let line = format!("ms k {size} q\r\n");
        assert_eq!(refused(&line), LineRefusal::NO_LENGTH);
    }
    // None of these lines has a usable length. In the first two, the empty key shifts the other arguments to the left.
    for line in [
        "set  0 0 5\r\n",
        "ms  5\r\n",
        "cas k 0 0\r\n",
        "ms k S5\r\n",
        "ms k 3x\r\n",
    ] {
        assert_eq!(refused(line), LineRefusal::NO_LENGTH, "{line}");
    }
}

#[test]
fn a_storage_line_with_a_key_only_announces_no_data_block() {
    for line in ["set\r\n", "set k\r\n", "cas k \r\n", "ms\r\n", "ms k\r\n"] {
        let refusal = LineRefusal::plain(ProtocolError::BadFormat);
        assert_eq!(refused(line), refusal, "{line}");
    }
}

#[test]
fn a_bad_argument_with_a_valid_length_skips_the_block() {
    let long = "k".repeat(251);
    for line in [
        "set k 4294967296 0 3\r\n".to_owned(),
        "set k -1 0 3\r\n".to_owned(),
        "set k 0 zz 3\r\n".to_owned(),
        "cas k 0 0 3 -1\r\n".to_owned(),
        format!("set {long} 0 0 3\r\n"),
    ] {
        let refusal = refused(&line);
        assert_eq!(refusal.error, Some(ProtocolError::BadFormat), "{line}");
        assert_eq!(
            (refusal.then, refusal.noreply),
            (AfterRefusal::SkipBlock(3), false),
            "{line}"
        );
    }
    assert!(refused(&format!("set {long} 0 0 3 noreply\r\n")).noreply);
}

#[test]
fn noreply_counts_only_as_the_last_token() {
    let noreply = |line: &str| match decode(line.as_bytes()) {
        Ok(Request::Key(request)) => request.reply.quiet,
        Ok(Request::Other(request)) => request.quiet,
        Err(refusal) => refusal.noreply,
    };
    for line in [
        "set k 0 0 1 noreply\r\n",
        "cas k 0 0 1 1 noreply\r\n",
        "delete k noreply\r\n",
        "delete k 0 noreply\n",
        "incr k 1 noreply\r\n",
        "touch k 1 noreply\r\n",
        "flush_all noreply\r\n",
        "flush_all 0 noreply\r\n",
        "verbosity 0 noreply\r\n",
        "cache_memlimit 64 noreply\r\n",
        "set k 0 0 1 what noreply\r\n",
        "bogus noreply\r\n",
        "delete k 10 noreply\r\n",
    ] {
        assert!(noreply(line), "{line}");
    }
    for line in [
        "set k 0 0 1 noreply what\r\n",
        "get noreply\r\n",
        "incr noreply 1\r\n",
        "version noreply\r\n",
        "set k 0 0 1 Noreply\r\n",
    ] {
        assert!(!noreply(line), "{line}");
    }
}

#[test]
fn delete_ignores_one_argument() {
    for line in [
        "delete k 0\r\n",
        "delete k 60\r\n",
        "delete k -1 noreply\r\n",
    ] {
        assert!(decode(line.as_bytes()).is_ok(), "{line}");
    }
    for line in ["delete k foo bar\r\n", "delete k noreply 60\r\n"] {
        assert_eq!(refused(line), LineRefusal::BAD_FORMAT, "{line}");
    }
}

#[test]
fn an_overlong_key_refuses_a_whole_multiget() {
    let line = format!("get {} {}\r\n", "a".repeat(250), "b".repeat(251));
    assert_eq!(refused(&line), LineRefusal::BAD_FORMAT);
    let line = format!("get {} {}\r\n", "a".repeat(250), "b".repeat(250));
    assert!(decode(line.as_bytes()).is_ok());
}

#[test]
fn http_requests_close_the_connection() {
    for line in [
        "GET / HTTP/1.0\r\n",
        "PUT /a/b HTTP/1.1\r\n",
        "DELETE HTTP/1.1\r\n",
    ] {
        assert_eq!(refused(line), LineRefusal::CLOSE_SILENTLY, "{line}");
    }
}

#[test]
fn only_get_and_gets_may_exceed_the_line_limit() {
    assert_eq!(endless_get(b"get a"), Some((4, false)));
    assert_eq!(endless_get(b"  gets a"), Some((7, true)));
    assert_eq!(endless_get(b"gat 1 a"), None);
    assert_eq!(endless_get(b"mg a"), None);
    let mut spaces = vec![b' '; 100];
    spaces.extend_from_slice(b"get a");
    assert_eq!(endless_get(&spaces), Some((104, false)));
    spaces.insert(0, b' ');
    assert_eq!(endless_get(&spaces), None);
}

#[test]
fn invalid_numbers_have_their_own_errors() {
    assert_eq!(
        refused("incr a -1\r\n").error,
        Some(ProtocolError::InvalidDeltaArgument)
    );
    assert_eq!(
        refused("touch a x\r\n").error,
        Some(ProtocolError::InvalidExptime)
    );
    assert_eq!(
        refused("gat x a\r\n").error,
        Some(ProtocolError::InvalidExptime)
    );
    assert_eq!(
        refused("flush_all x\r\n").error,
        Some(ProtocolError::InvalidExptime)
    );
}

#[test]
fn the_first_request_is_decoded_as_its_line() {
    for line in [
        "get k\r\n",
        "get k\n",
        "get  k\r\n",
        "get k \r\n",
        "get k\t\r\n",
        "get k\rx\r\n",
        "get a b\r\n",
        "gets k\r\n",
        "set k 1 2 3\r\n",
        "touch k 0\r\n",
        "touch k 999999999\r\n",
        "touch k 1900000000\r\n",
        "touch k -1\r\n",
        "touch k 5 noreply\r\n",
        "gat 5 k\r\n",
        "gat 999999999 k\r\n",
        "gat 5  k\r\n",
        "gat 5 a b\r\n",
        "gats 5 k\r\n",
        "mg k v\r\n",
        "version\r\n",
    ] {
        let more = format!("{line}abc\r\nget a\r\n");
        let whole = decode(line.as_bytes()).expect(line);
        assert_eq!(first(more.as_bytes(), NOW), Ok(whole), "{line:?}");
        for size in 1..line.len() {
            let part = first(&line.as_bytes()[..size], NOW);
            assert_eq!(part, Err(Undecoded::Partial(size + 1)), "{line:?}");
        }
    }
    for (size, is_key) in [(250, true), (251, false)] {
        for line in ["get KEY\r\n", "gat 5 KEY\r\n", "touch KEY 5\r\n"] {
            let line = line.replace("KEY", &"k".repeat(size));
            assert_eq!(first(line.as_bytes(), NOW).is_ok(), is_key, "{line:?}");
        }
    }
}
