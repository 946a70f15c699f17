//! Compares the hashing schemes with results recorded from the real clients.

use super::*;

/// Each row has a key, and the node (numbered from 1) that each client in [`COLUMNS`] chose for it. The left half is
/// for three nodes named by IP address. The right half is for three nodes named by host name, the last of which has a
/// different port.
const OWNERS: &str = "
    foo         2 3 3 3 1 1 3 3           3 2 1 3 1 1 1 1
    bar         2 1 1 3 1 2 1 2           2 2 1 1 1 2 2 3
    user:1      2 1 3 2 3 3 1 2           1 1 3 1 3 3 3 1
    user:2      3 1 3 1 1 3 3 1           2 1 1 2 1 3 2 2
    user:42     1 2 1 3 2 1 2 1           2 2 1 3 2 1 3 2
    session:abc 3 1 3 3 3 1 2 3           3 1 1 2 3 1 3 1
    key0        2 1 3 2 3 3 3 1           3 3 2 1 3 3 3 3
    key1        1 1 1 1 1 3 3 1           2 1 2 3 1 3 1 2
    key2        3 2 3 3 2 3 3 1           1 2 1 1 2 3 3 1
    key3        3 3 1 2 3 3 3 1           1 2 1 3 3 3 2 3";

const COLUMNS: [Client; 8] = [
    Client::KetamaWeighted,
    Client::Ketama,
    Client::MemcachedProxy,
    Client::AwsJava,
    Client::AwsJavaDefault,
    Client::Libmemcached,
    Client::Dalli,
    Client::Pymemcache,
];

fn numbers() -> Vec<Node> {
    let nodes = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];
    let nodes = nodes.map(|ip| format!("{ip}|{ip}|11211").parse().unwrap());
    nodes.into()
}

/// Without addresses, so that clients hash the names instead.
fn names() -> Vec<Node> {
    let nodes = [
        "cache-1.cfg.lan||11211",
        "cache-2.cfg.lan||11211",
        "cache-3.cfg.lan||11311",
    ];
    nodes.map(|node| node.parse().unwrap()).into()
}

#[test]
fn keys_have_the_same_owner_as_in_the_real_clients() {
    let mut count = 0;
    for line in OWNERS.lines().skip(1) {
        let mut words = line.split_whitespace();
        let key = words.next().unwrap();
        for nodes in [numbers(), names()] {
            for client in COLUMNS {
                let owner: usize = words.next().unwrap().parse().unwrap();
                let placement = Placement::new(client, &nodes, &[]);
                let got = placement.owner(key.as_bytes());
                assert_eq!(got, Some(owner - 1), "{client:?} {key} {nodes:?}");
                count += 1;
            }
            let [weighted, node] = [Client::KetamaWeighted, Client::NodeMemcached];
            assert_eq!(
                Placement::new(weighted, &nodes, &[]).owner(key.as_bytes()),
                Placement::new(node, &nodes, &[]).owner(key.as_bytes())
            );
        }
    }
    assert_eq!(count, 160);
}

/// Each client has stored `key:30` to `key:99` on four nodes, the second of which was down.
#[test]
fn keys_of_a_dead_node_are_where_the_real_clients_fail_over() {
    let node = |port| format!("127.0.0.1|127.0.0.1|{port}").parse().unwrap();
    let nodes: Vec<Node> = (24101..=24104).map(node).collect();
    for (client, recorded) in [
        (
            Client::Dalli,
            "4134313111131411334433344414434111311131344134133111131344411143313314",
        ),
        (
            Client::Pymemcache,
            "3313444434333444414141144113143141433333143141434143434413113341131314",
        ),
        (
            Client::Ketama,
            "3114144141441344314114443141431143333144343343134341143341413113311114",
        ),
        (
            Client::PythonMemcached,
            "3314413313414331141414333341411341143333331441133334144113331341143434",
        ),
        (
            Client::KetamaWeighted,
            "3111344113444144413133313144113113134444433413431144334441111441314434",
        ),
        (
            Client::NodeMemcached,
            "3111344113444144413133313144113113134444433413431144334441111441314434",
        ),
        (
            Client::Spymemcached,
            "3114344133443144411113313143111111134444133113431134344441111441414434",
        ),
        (
            Client::AwsJavaDefault,
            "1334133413413341334134133413343341334133133413341341334133413413341334",
        ),
    ] {
        let placement = Placement::new(client, &nodes, &[]);
        let place = |number| {
            let key = format!("key:{number}").into_bytes();
            let node = match placement.owner(&key).unwrap() {
                1 => placement.next(&key, 1).unwrap(),
                owner => owner,
            };
            (node + 1).to_string()
        };
        assert_eq!(
            (30..100).map(place).collect::<String>(),
            recorded,
            "{client:?}"
        );
    }
}

#[test]
fn hashes_are_those_of_the_real_clients() {
    for (key, md5, oaat, sha384, crc32, java) in [
        (
            "foo",
            3_675_831_724,
            596_015_325,
            4_246_716_824,
            2_356_372_769,
            101_574,
        ),
        (
            "key0",
            4_060_279_841,
            1_952_532_230,
            3_833_422_271,
            1_532_712_134,
            3_288_497,
        ),
    ] {
        let bytes: &[u8] = str::as_bytes(key);
        assert_eq!(little_endian(&md5_bytes(bytes), 0), md5);
        assert_eq!(one_at_a_time(bytes), oaat);
        assert_eq!(little_endian(digest(&SHA384, bytes).as_ref(), 0), sha384);
        assert_eq!(crc32fast::hash(bytes), crc32);
        assert_eq!(java_hash_code(bytes), java);
    }
    assert_eq!(murmur3_32(b"10.0.0.1:11211-foo"), 2_823_494_239);
    assert_eq!(murmur3_32(b"10.0.0.1:11211-key0"), 3_312_325_409);
    assert_eq!(
        ring_points(&md5("10.0.0.1-0")),
        [563_378_236, 920_037_467, 4_058_903_954, 1_084_864_719]
    );
    assert_eq!(one_at_a_time(b"10.0.0.1-0"), 4_128_832_250);
    assert_eq!(sha1_point("10.0.0.1:11211:0"), 4_015_084_205);
}

#[test]
fn rings_have_the_same_first_and_last_point_as_in_the_real_clients() {
    let ends = |client| {
        let points = Placement::new(client, &numbers(), &[]).points;
        let low = points[0];
        let high = points[points.len() - 1];
        ((low.0, low.1 + 1), (high.0, high.1 + 1), points.len())
    };
    let (low, high, count) = ends(Client::KetamaWeighted);
    assert_eq!(
        (low, high, count),
        ((4_635_516, 3), (4_288_155_631, 3), 480)
    );
    let (low, high, count) = ends(Client::Ketama);
    assert_eq!(
        (low, high, count),
        ((55_288_972, 2), (4_285_078_151, 2), 300)
    );
    assert_eq!(ends(Client::AwsJava).0, (23_343_771, 2));
    assert_eq!(ends(Client::Dalli).0, (4_116_300, 2));
}

#[test]
fn a_new_node_moves_few_keys_on_a_ring_and_most_with_a_modulus() {
    let nodes = |count: usize| -> Vec<Node> {
        let nodes = (1..=count).map(|n| format!("10.0.0.{n}|10.0.0.{n}|11211").parse().unwrap());
        nodes.collect()
    };
    for client in Client::ALL {
        let ten = Placement::new(*client, &nodes(10), &[]);
        let eleven = Placement::new(*client, &nodes(11), &[]);
        let moved = (0..2000)
            .map(|n| format!("key:{n}"))
            .filter(|key| ten.owner(key.as_bytes()) != eleven.owner(key.as_bytes()))
            .count();
        let by_list = matches!(
            client,
            Client::Libmemcached
                | Client::AwsJavaDefault
                | Client::PythonMemcached
                | Client::PythonMemcachedNonzero
                | Client::Gomemcache
        );
        let range = if by_list { 1600..2000 } else { 60..400 };
        assert!(range.contains(&moved), "{client:?} moved {moved} of 2000");
    }
}

#[test]
fn names_and_aliases_are_unique() {
    let mut words = std::collections::BTreeSet::new();
    for client in Client::ALL {
        for word in client.aliases().iter().chain([&client.name()]) {
            assert_eq!(Client::by_name(word), Some(*client));
            assert!(words.insert(*word), "{word} is not unique");
        }
    }
    assert_eq!(Client::by_name("unknown"), None);
    assert_eq!(Placement::new(Client::Dalli, &[], &[]).owner(b"k"), None);
}

#[test]
fn bytes_beyond_ascii_are_hashed_as_the_clients_see_them() {
    // libmemcached hashes signed bytes, and Java hashes UTF-16 code units.
    assert_ne!(one_at_a_time(b"\xe9"), one_at_a_time(b"\x69"));
    assert_eq!(java_hash_code("\u{e9}".as_bytes()), 0xe9);
    assert_eq!(java_hash_code("\u{1f600}".as_bytes()), 0xd83d * 31 + 0xde00);
}

#[test]
fn pymemcache_finds_keys_beyond_ascii() {
    let placement = Placement::new(Client::Pymemcache, &numbers(), &[]);
    for (key, owner) in [
        ("f\u{fc}r", 3),
        ("\u{fc}ber:1", 3),
        ("\u{20ac}", 1),
        ("\u{4f60}\u{597d}", 1),
        ("stra\u{df}e", 2),
        ("\u{1f600}a", 3),
        ("caf\u{e9}", 2),
        ("na\u{ef}ve", 1),
    ] {
        assert_eq!(placement.owner(key.as_bytes()), Some(owner - 1), "{key}");
    }
}

#[test]
fn gomemcache_takes_the_checksum_of_the_key_modulo_nodes() {
    let placement = Placement::new(Client::Gomemcache, &numbers(), &[]);
    // CRC-32 of these keys: 2,356,372,769 and 744,252,496.
    assert_eq!(placement.owner(b"foo"), Some(2));
    assert_eq!(placement.owner(b"key1"), Some(1));
}

#[test]
fn prefixes_that_the_client_does_not_hash_do_not_move_keys() {
    let unhashed = ["shop:", "shop:eu:"].map(|it| it.as_bytes().to_vec());
    for &client in Client::ALL {
        let placement = Placement::new(client, &numbers(), &unhashed);
        let owner = |key: &str| placement.owner(key.as_bytes());
        let is_same = |prefix: &str| {
            let mut keys = (0..100).map(|number| number.to_string());
            keys.all(|key| owner(&format!("{prefix}{key}")) == owner(&key))
        };
        let expected = client.has_unhashed_prefixes();
        for prefix in ["shop:", "shop:eu:", "memc.sess.key."] {
            assert_eq!(is_same(prefix), expected, "{client:?} {prefix}");
        }
        assert!(!is_same("blog:"), "{client:?}");
    }
}

#[test]
fn a_key_that_equals_the_prefix_has_the_same_owner_as_in_the_real_clients() {
    let unhashed = [b"shop:".to_vec()];
    let owner = |client| Placement::new(client, &numbers(), &unhashed).owner(b"shop:");
    // pymemcache hashes the empty remainder, whereas libmemcached rejects empty keys.
    assert_eq!(owner(Client::Pymemcache), Some(1));
    let whole = Placement::new(Client::Libmemcached, &numbers(), &[]);
    assert_eq!(owner(Client::Libmemcached), whole.owner(b"shop:"));
}

#[test]
fn versions_of_python_memcached_differ_for_hash_0() {
    let owner = |client, key: &str| {
        let placement = Placement::new(client, &numbers(), &[]);
        placement.owner(key.as_bytes())
    };
    let mut keys = (0..).map(|number| format!("key:{number}"));
    let key = keys.find(|key| python_memcached_hash(key.as_bytes()) == 0);
    let key = key.unwrap();
    assert_eq!(owner(Client::PythonMemcached, &key), Some(0));
    assert_eq!(owner(Client::PythonMemcachedNonzero, &key), Some(1));
}

/// The owners were computed with the Python packages xxhash and jump-consistent-hash.
#[test]
fn jump_hash_takes_the_nodes_in_natural_order() {
    let client = Client::by_name("jump-hash").expect("a known placement");
    let keys = [
        "foo",
        "bar",
        "user:1",
        "user:2",
        "user:42",
        "session:abc",
        "key0",
        "key1",
        "key2",
        "key3",
    ];
    for (count, owners) in [
        (3, [0, 2, 2, 0, 0, 2, 2, 0, 0, 2]),
        (11, [10, 4, 2, 0, 5, 2, 5, 0, 4, 6]),
    ] {
        let node = |number: usize| format!("loki-{number}.cache|10.0.0.{}|11211", 99 - number);
        let mut names: Vec<_> = (0..count).map(node).collect();
        // As in a node list: loki-10 comes before loki-2.
        names.sort();
        let nodes: Vec<Node> = names.iter().map(|node| node.parse().unwrap()).collect();
        let placement = Placement::new(client, &nodes, &[]);
        for (key, owner) in keys.iter().zip(owners) {
            let index = placement.owner(key.as_bytes()).expect("an owner");
            assert_eq!(nodes[index].name(), format!("loki-{owner}.cache"), "{key}");
        }
    }
}
