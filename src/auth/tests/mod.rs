//! Tests of the users table and its file.

mod sasl;

use super::users_file::{Notation, UsersFormat};
use super::*;
use crate::scram::WORK_COUNT;

const KEY: [u8; 32] = [7; 32];

/// Prefix of a cheap hash. The salt is `saltsalt`.
const HASHED: &str = "$argon2id$v=19$m=16,t=1,p=1$c2FsdHNhbHQ$";

pub(super) fn users(text: &str) -> Users {
    users_file::parse(text.as_bytes(), KEY).unwrap_or_else(|wrong| panic!("{text:?}: {wrong:?}"))
}

fn hashed_line(name: &str, password: &str) -> String {
    // Compute the hash with the `argon2` crate directly, instead of implementing it a second time for the test.
    let output = {
        let params = argon2::Params::new(16, 1, 1, Some(32)).unwrap();
        let mut output = [0; 32];
        argon2::Argon2::new(argon2::Algorithm::Argon2id, argon2::Version::V0x13, params)
            .hash_password_into(password.as_bytes(), b"saltsalt", &mut output)
            .unwrap();
        output
    };
    use base64ct::Encoding;
    let output = base64ct::Base64Unpadded::encode_string(&output);
    format!("{name}:{HASHED}{output}")
}

/// Returns whether authentication succeeds without a slow hash.
pub(super) fn is_granted(users: &Users, name: &str, password: &str) -> bool {
    matches!(
        users.check(name.as_bytes(), password.as_bytes()),
        LoginResult::Granted(_)
    )
}

fn is_slow(users: &Users, name: &str, password: &str) -> bool {
    matches!(
        users.check(name.as_bytes(), password.as_bytes()),
        LoginResult::Slow(_)
    )
}

/// Authenticates, computing a slow hash if needed. Returns the user's name, or an empty string on failure.
pub(super) fn login(users: &Users, name: &str, password: &str) -> String {
    let identity = match users.check(name.as_bytes(), password.as_bytes()) {
        LoginResult::Granted(identity) => Some(identity),
        LoginResult::Refused => None,
        LoginResult::Slow(slow) => slow.run().map(|admission| admission.identity),
    };
    identity.map_or_else(String::new, |identity| identity.name().to_owned())
}

#[test]
fn memcached_auth_files_are_accepted() {
    let users = users("foo:bar\nbaaaz:quux\r\n\n# comment\nlast:no:line end");
    assert_eq!(users.count(), 3);
    assert_eq!(login(&users, "foo", "bar"), "foo");
    assert_eq!(login(&users, "baaaz", "quux"), "baaaz");
    assert_eq!(login(&users, "last", "no:line end"), "last");
    for (name, password) in [
        ("foo", "ba"),
        ("foo", "barr"),
        ("foo", "quux"),
        ("foo", ""),
        ("fo", "bar"),
        ("", "bar"),
        ("# comment", ""),
        ("foo", "bar\0"),
    ] {
        assert_eq!(login(&users, name, password), "", "{name} {password}");
    }
}

#[test]
fn more_than_eight_users_are_supported() {
    let text: String = (0..2000).map(|i| format!("user{i}:pass{i}\n")).collect();
    let users = users(&text);
    assert_eq!(users.count(), 2000);
    assert_eq!(login(&users, "user1999", "pass1999"), "user1999");
    assert_eq!(login(&users, "user1999", "pass1998"), "");
}

#[test]
fn an_unknown_realm_is_ignored() {
    let users = users("plain:a\nboth:bare\nboth@here:there\n");
    assert_eq!(login(&users, "plain@any.host", "a"), "plain");
    assert_eq!(login(&users, "both", "bare"), "both");
    assert_eq!(login(&users, "both@here", "there"), "both@here");
    assert_eq!(login(&users, "both@here", "bare"), "");
    assert_eq!(login(&users, "both@elsewhere", "bare"), "both");
}

#[test]
fn a_name_without_host_matches_the_first_entry_with_one() {
    let users = users("anna@web1:a\nanna@web2:b\nboth@web1:there\nboth:bare\n");
    for (name, password, found) in [
        ("anna", "a", "anna@web1"),
        ("anna", "b", ""),
        ("anna@web2", "b", "anna@web2"),
        ("anna@web3", "a", ""),
        ("both", "bare", "both"),
        ("both", "there", ""),
        ("ann", "a", ""),
    ] {
        assert_eq!(login(&users, name, password), found, "{name}");
    }
}

#[test]
fn a_slow_hash_is_computed_once_for_each_user() {
    let users = users(&hashed_line("anna", "secret"));
    assert!(is_slow(&users, "anna", "secret"));
    assert_eq!(login(&users, "anna", "wrong"), "");
    assert_eq!(login(&users, "anna", "secret"), "anna");
    assert!(is_granted(&users, "anna", "secret"));
    assert!(is_slow(&users, "anna", "wrong"));
    assert_eq!(login(&users, "anna", "wrong"), "");
}

#[test]
fn every_failed_login_does_the_same_work() {
    let mixed = format!("foo:bar\n{}\n", hashed_line("anna", "secret"));
    for text in [
        "foo:bar\nlong:0123456789012345678901234567890123456789\n",
        &mixed,
    ] {
        let users = users(text);
        let attempts: [(&str, &str); 8] = [
            ("foo", "bar"),
            ("foo", "baz"),
            ("foo", "b"),
            (
                "foo",
                "bar and much, much more than that, and then some more of it",
            ),
            ("unknown", "bar"),
            ("anna", "wrong"),
            ("foo@realm", "baz"),
            ("", ""),
        ];
        let mut seen = Vec::new();
        for (name, password) in attempts {
            WORK_COUNT.set(0);
            let verdict = users.check(name.as_bytes(), password.as_bytes());
            let work = WORK_COUNT.get();
            seen.push((work, matches!(verdict, LoginResult::Slow(_))));
        }
        assert!(seen.iter().all(|(work, _)| *work == seen[0].0), "{seen:?}");
        // If any entry has a slow hash, every failure computes one.
        assert!(seen[1..].iter().all(|(_, slow)| *slow == (text == mixed)));
    }
}

#[test]
fn every_failure_computes_one_hash_of_each_cost() {
    let scram = users_file::entry("sam", b"secret", Notation::Scram, [9; 16]).unwrap();
    let argon2 = hashed_line("anna", "secret");
    let dearer = hashed_line("dora", "secret").replace("m=16,", "m=32,");
    let users = users(&format!("{argon2}\n{scram}\nfoo:bar\n{dearer}\n"));
    for name in ["anna", "sam", "foo", "dora", "unknown"] {
        let LoginResult::Slow(slow) = users.check(name.as_bytes(), b"wrong") else {
            panic!("{name}: no hash");
        };
        let HashWork::Password { hashes, .. } = &*slow.task else {
            panic!("{name}: not a password");
        };
        let own = slow.user.as_deref().and_then(User::hashed);
        let computed = own.into_iter().chain(other_hashes(own, hashes));
        let mut costs: Vec<Cost> = computed.map(Hashed::cost).collect();
        costs.sort();
        let every = [
            Cost::Argon2 {
                memory_kib: 16,
                passes: 1,
                lanes: 1,
            },
            Cost::Argon2 {
                memory_kib: 32,
                passes: 1,
                lanes: 1,
            },
            Cost::Scram { iterations: 16_384 },
        ];
        assert_eq!(costs, every, "{name}");
        assert!(slow.run().is_none());
    }
}

#[test]
fn errors_name_the_line_without_its_password() {
    for (text, line, reason) in [
        ("foo:bar\nsecretpassword\n", 2, "expected NAME:PASSWORD"),
        ("foo:bar\n\n:x\n", 3, "the name is empty"),
        ("foo:\n", 1, "the password is empty"),
        ("foo:bar\nfoo:baz", 2, "this user already has a password"),
        ("foo:b\0r", 1, "the line has a zero byte"),
        ("foo:bar\nuser foo +@fly\n", 2, "+@fly: expected"),
        ("foo:bar\nuser fo +@read\n", 2, "this user has no password"),
        (
            "a:b\nuser a +@read\nuser a +@all",
            3,
            "this user already has a line",
        ),
        ("foo:$argon2id$v=19$m=1\n", 1, "expected $argon2id$"),
        ("foo:$argon2i$v=19$m=1\n", 1, "expected $argon2id$"),
        // `b:secret` may have been meant as `NAME:PASSWORD`, so the error omits the text after the colon.
        ("user a b:secret\n", 1, "b: expected +@"),
        ("", 0, "the file has no users"),
        ("# foo:bar\n", 0, "the file has no users"),
    ] {
        let (at, error) = users_file::parse(text.as_bytes(), KEY).unwrap_err();
        assert_eq!(at.unwrap_or(0), line, "{text:?}");
        assert!(error.starts_with(reason), "{text:?}: {error}");
    }
    let long = format!("foo:bar\nlong:{}\n", "x".repeat(300));
    assert_eq!(users(&long).count(), 2);
    let long = format!("foo:bar\nlong:{}\n", "x".repeat(5000));
    assert_eq!(
        users_file::parse(long.as_bytes(), KEY).unwrap_err().0,
        Some(2)
    );
    let foreign = b"foo:b\xff\n";
    assert_eq!(users_file::parse(foreign, KEY).unwrap_err().0, Some(1));
}

#[test]
fn a_mistyped_rule_is_not_a_password() {
    for line in [
        "user:a +@read ~x:*",
        "user:a +read",
        "User a +@read ~x:*",
        "User a -@all +@read ~x:*",
        "User a read ~x:*",
        "User *@127.0.0.1:1 read",
        "cert:a CN=b",
        "cert:a C=DE, CN=b",
        "Cert a CN=b:c",
    ] {
        let (at, error) = users_file::parse(format!("a:b\n{line}\n").as_bytes(), KEY).unwrap_err();
        assert_eq!(at, Some(2), "{line}");
        assert!(
            error.starts_with("expected NAME:PASSWORD"),
            "{line}: {error}"
        );
    }
}

#[test]
fn names_and_passwords_may_have_spaces() {
    let hash = hashed_line("Ann B", "secret");
    let text = format!("a b:c d\nuser:correct horse\ncert:x y\nc:a +@b\n{hash}\n");
    let users = users(&text);
    for (name, password) in [
        ("a b", "c d"),
        ("user", "correct horse"),
        ("cert", "x y"),
        ("c", "a +@b"),
        ("Ann B", "secret"),
    ] {
        assert_eq!(login(&users, name, password), name);
    }
}

#[test]
fn lines_without_the_probable_effect_have_a_warning() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = "user *@localhost:11211 +@read\nuser *@localhost:11212 +@read\n\
                a:$1$saltsalt$9xy1btjgzLYfb7hivXtC//\nb:secret # web\nc:secret \nd:sec#ret\ne: secret\n\
                user a +@all\nuser b +@all\nuser c +@all\nuser d +@all\nuser e +@all\n";
    std::fs::write(file.path(), text).unwrap();
    std::fs::set_permissions(
        file.path(),
        std::os::unix::fs::PermissionsExt::from_mode(0o600),
    )
    .unwrap();
    let loaded = users_file::load(file.path(), UsersFormat::AuthFile, KEY, None).unwrap();
    assert!(loaded.users.guest("127.0.0.1:11211").is_none());
    for (name, password) in [
        ("b", "secret # web"),
        ("c", "secret "),
        ("d", "sec#ret"),
        ("e", " secret"),
    ] {
        assert_eq!(login(&loaded.users, name, password), name);
    }
    let warning = loaded.warning.unwrap();
    for part in [
        ":1: this line",
        ":2: this line",
        ":3: this user cannot log in",
        "larderd --hash-password",
        ":4: the password contains \" #\"",
        ":5: the password ends with whitespace",
        ":7: the space after the colon",
    ] {
        assert!(warning.contains(part), "{warning}");
    }
    for secret in [":6:", "salt", "secret"] {
        assert!(!warning.contains(secret), "{warning}");
    }
}

#[test]
fn users_with_a_hash_of_another_program_cannot_log_in() {
    let hash = "$1$saltsalt$9xy1btjgzLYfb7hivXtC//";
    let beside_a_hash = format!("anna:{hash}\n{}\n", hashed_line("sam", "secret"));
    for text in [&*format!("anna:{hash}\nfoo:bar\n"), &beside_a_hash] {
        let users = users(text);
        assert_eq!(users.count(), 2);
        assert!(users.identity("anna").is_some());
        for password in [hash, "secret", ""] {
            assert_eq!(login(&users, "anna", password), "", "{password}");
        }
    }
    assert_eq!(login(&users("anna:$1$dollar"), "anna", "$1$dollar"), "anna");
}

#[test]
fn permission_lines_may_precede_or_follow_the_password() {
    let users = users("user a +@read ~x:*\na:1\nb:2\nuser b +@all\n");
    let login = |name: &[u8], password: &[u8]| match users.check(name, password) {
        LoginResult::Granted(identity) => identity,
        other => panic!("{other:?}"),
    };
    assert!(!login(b"a", b"1").permissions().allows(Permission::Write));
    assert!(login(b"b", b"2").permissions().is_all());
}

#[test]
fn in_a_file_with_acls_every_user_needs_one() {
    for (text, line, fix) in [
        (
            "a:1\nb:2\nuser a +@read\n#user b +@read\n",
            2,
            "`user b +@all`",
        ),
        ("a:1\nb:2\nuser *@unix +@read\n", 1, "without one: 1"),
        (
            "a:1\ncert a CN=a\nuser b +@read\ncert b CN=b\n",
            1,
            "`user a +@all`",
        ),
        ("a secret:1\nuser * +@read\n", 1, "without whitespace"),
    ] {
        let (at, error) = users_file::parse(text.as_bytes(), KEY).unwrap_err();
        assert_eq!(at, Some(line), "{text:?}");
        assert!(error.contains(fix) && !error.contains("secret"), "{error}");
    }
    let plain = users("a:1\ncert a CN=a\n");
    assert!(plain.identity("a").unwrap().permissions().is_all());

    // The second line of a user is ignored here, so it needs no ACL.
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "a:1\na:2\nuser a +@read\n").unwrap();
    users_file::load(file.path(), UsersFormat::SaslPwdb, KEY, None).unwrap();
}

#[test]
fn an_indented_comment_is_no_user() {
    for comment in [&b"  # b:2"[..], b"\t#b:2", b"\xc2\xa0#b:2", b" # f\xfcr"] {
        let users = users_file::parse(&[b"a:1\n", comment].concat(), KEY).unwrap();
        assert_eq!(users.count(), 1, "{comment:?}");
    }
}

#[test]
fn an_indented_name_has_a_warning() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "a:1\n  b:2\n").unwrap();
    let loaded = users_file::load(file.path(), UsersFormat::AuthFile, KEY, None).unwrap();
    assert!(loaded.warning.unwrap().contains(":2: the name begins"));
}

#[test]
fn spaces_and_a_byte_order_mark_do_not_change_a_line() {
    for text in [
        "a:b\n user a +@read\n",
        "a:b\nuser\ta +@read\n",
        "\u{feff}user a +@read\na:b\n",
    ] {
        let users = users(text);
        assert!(
            !users.identity("a").unwrap().permissions().is_all(),
            "{text:?}"
        );
    }
}

#[test]
fn errors_name_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let error = users_file::load(directory.path(), UsersFormat::AuthFile, KEY, None).unwrap_err();
    assert!(error.to_string().contains("not a regular file"), "{error}");
    let missing = directory.path().join("missing");
    let error = users_file::load(&missing, UsersFormat::AuthFile, KEY, None)
        .unwrap_err()
        .to_string();
    assert!(error.starts_with(&missing.display().to_string()), "{error}");
}

#[test]
fn a_world_readable_file_gives_a_warning() {
    use std::os::unix::fs::PermissionsExt;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "foo:bar\n").unwrap();
    for (mode, warns) in [(0o600, false), (0o640, false), (0o644, true)] {
        let permissions = std::fs::Permissions::from_mode(mode);
        std::fs::set_permissions(file.path(), permissions).unwrap();
        let loaded = users_file::load(file.path(), UsersFormat::AuthFile, KEY, None).unwrap();
        assert_eq!(loaded.warning.is_some(), warns, "{mode:o}");
    }
}

#[test]
fn a_generated_entry_accepts_its_password() {
    let line = users_file::entry("anna", b"secret", Notation::Argon2id, [9; 16]).unwrap();
    assert!(!line.contains("secret"));
    assert_eq!(login(&users(&line), "anna", "secret"), "anna");
    for (name, password) in [
        ("", "x"),
        ("a:b", "x"),
        ("a b", "x"),
        ("a", ""),
        ("#a", "x"),
    ] {
        assert!(users_file::entry(name, password.as_bytes(), Notation::Argon2id, [9; 16]).is_err());
    }
}

#[test]
fn debug_output_has_no_secrets() {
    let users = users("foo:bar\n");
    assert_eq!(format!("{users:?}"), "Users { count: 1, .. }");
}

#[test]
fn a_user_who_may_write_but_not_read_separates_the_users() {
    for (acl, are_separated) in [
        ("user a +@write", true),
        ("user a +@all -@read", true),
        ("user a +@all\nuser *@unix +@write", true),
        ("user a +@read ~a:*", true),
        ("user a +@read +@write", false),
        ("user a +@read", false),
        ("user a +@admin", false),
    ] {
        let users = users(&format!("a:1\n{acl}\n"));
        assert_eq!(users.are_separated(), are_separated, "{acl}");
    }
}
