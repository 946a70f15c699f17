//! Packages: systemd units, installation and purge of the Debian package, and the files of images and
//! manifests, without a container engine.

use std::fs::{self, Permissions};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::admin::admin_address;
use crate::connections::Ipv4Network;
use crate::support::process::{Running, wait_until};
use crate::support::server::{self, Server};
use crate::support::terminal::{CTRL_C, Terminal};
use crate::support::third_party::{in_path, needs, python, run};
use crate::support::tier::skip;
use crate::support::{Client, path_text, text_file};

#[path = "../../../packaging/generate.rs"]
mod generate;
mod pair;
mod persistence;
mod toolchain;
mod updates;

const SERVICES: [&str; 3] = [
    "larderd.service",
    "larderd@.service",
    "larder-backup.service",
];

/// Maximum exposure level of `systemd-analyze security`, in tenths.
const EXPOSURE_MAX: u32 = 20;

fn packaging() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("packaging")
}

fn text(name: &str) -> String {
    fs::read_to_string(packaging().join(name)).expect("a file of the package")
}

#[test]
fn the_units_have_a_low_exposure_level() {
    needs!("systemd-analyze");
    let analyze = in_path("systemd-analyze");
    for unit in SERVICES {
        let mut command = Command::new(&analyze);
        command.args(["security", "--offline=true", "--no-pager"]);
        command.arg(format!("--threshold={EXPOSURE_MAX}"));
        let (code, output) = run(command.arg(packaging().join(unit)), "");
        let figure = output
            .lines()
            .find(|line| line.contains("Overall exposure"));
        println!("{}", figure.unwrap_or_default());
        assert!(
            code == Some(0) && figure.is_some(),
            "{unit}: {code:?} {output}"
        );
    }
}

#[test]
fn systemd_accepts_the_units() {
    needs!("systemd-analyze");
    let folder = tempfile::tempdir().expect("a folder");
    let programs = Path::new(env!("CARGO_BIN_EXE_larderd")).parent();
    let programs = programs.expect("a folder of programs").to_string_lossy();
    let mut command = Command::new(in_path("systemd-analyze"));
    command.args(["verify", "--man=no"]);
    for unit in [&SERVICES[..], &["larderd.socket", "larder-backup.timer"]].concat() {
        let path = folder.path().join(unit);
        let text = text(unit).replace("/usr/bin/larder", &format!("{programs}/larder"));
        let script = packaging().join("await-memcached.sh");
        let text = text.replace("/usr/lib/larder/await-memcached", path_text(&script));
        fs::write(&path, text).expect("a file");
        command.arg(path);
    }
    // Warnings about units of other packages do not count, such as this one.
    let other = folder.path().join("sysinit.target.d");
    fs::create_dir(&other).expect("a folder");
    fs::write(other.join("other.conf"), "[Unit]\nOther=1\n").expect("a file");
    command.env("SYSTEMD_UNIT_PATH", format!("{}:", folder.path().display()));
    let (code, output) = run(&mut command, "");
    assert!(output.contains("other.conf"), "{output}");
    let ours = output.lines().filter(|line| line.contains("larder"));
    assert_eq!((code, ours.collect()), (Some(0), Vec::<&str>::new()));
}

#[test]
fn the_startup_message_says_how_to_install_a_missing_client() {
    needs!("script");
    let directory = tempfile::tempdir().expect("a directory");
    let message = || {
        let (path, daemon) = (directory.path(), server::larderd());
        let (path, daemon) = (path_text(path), path_text(&daemon));
        let line = format!("PATH={path} {daemon} -u root -l 127.0.0.1 -p -1 -t 1");
        let mut terminal = Terminal::run(&line, &[]);
        let text = terminal.expect("Ctrl-C\r\n");
        terminal.press(CTRL_C);
        assert_eq!(terminal.wait(), Some(0), "{text}");
        text
    };
    let without_client = message();
    assert!(
        without_client.contains("`make install-client`"),
        "{without_client}"
    );
    assert!(text("../Makefile").contains("\ninstall-client:"));

    let client = directory.path().join("larder");
    symlink(env!("CARGO_BIN_EXE_larder"), client).expect("a link");
    let with_client = message();
    assert!(with_client.contains("larder --help"), "{with_client}");
}

#[test]
fn backups_have_the_sandbox_of_the_daemon() {
    // From `CapabilityBoundingSet=` to the end of the section, without comments.
    let sandbox = |name: &str| -> Vec<String> {
        let text = text(name);
        let lines = text.lines().map(str::to_owned);
        let lines = lines.skip_while(|line| !line.starts_with("CapabilityBoundingSet="));
        let lines = lines.take_while(|line| !line.is_empty());
        lines.filter(|line| !line.starts_with('#')).collect()
    };
    let mut daemon = sandbox("larderd.service");
    // System calls that only the daemon needs.
    daemon.retain(|line| !line.ends_with(" seccomp"));
    assert!(daemon.len() > 20, "{daemon:?}");
    assert_eq!(sandbox("larder-backup.service"), daemon);
}

/// A restart takes the port from the process that has it, and a cache on loopback needs neither network nor time.
#[test]
fn the_daemon_does_not_wait_for_a_port_in_use_or_for_the_clock() {
    for unit in ["larderd.service", "larderd@.service"] {
        let text = text(unit);
        assert!(
            text.contains("\nRestartPreventExitStatus=64 69\n"),
            "{unit}"
        );
        assert!(!text.contains("time-sync.target"), "{unit}");
    }
}

/// Hosts and containers often forbid user namespaces. systemd then does not start the service.
#[test]
fn the_units_need_no_user_namespace() {
    for unit in SERVICES {
        assert!(!text(unit).contains("PrivateUsers="), "{unit}");
    }
}

#[test]
fn packaged_settings_work_without_ipv6() {
    let Some(network) = Ipv4Network::new("p") else {
        return;
    };
    let request = "GET /healthz HTTP/1.0\\r\\nHost: 127.0.0.1\\r\\n\\r\\n";
    let script = format!(
        "ip netns exec $0 bash -c 'exec 3<>/dev/tcp/127.0.0.1/9150; printf \"{request}\" >&3; head -1 <&3'"
    );
    for file in ["larderd.conf.example", "docker/larderd.conf"] {
        let file = packaging().join(file);
        let server = network.start(&["--config", &file.to_string_lossy()]);
        assert!(server.ports().starts_with("TCP INET: 11211\n"));
        let is_healthy = || {
            network
                .run(&script)
                .is_some_and(|reply| reply.contains(" 200 "))
        };
        assert!(wait_until(is_healthy), "{}", server.log());
    }
}

#[test]
fn health_checks_of_the_container_are_served_on_ipv4_and_ipv6() {
    if TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_err() {
        skip("this host has no IPv6");
        return;
    }
    let settings = text("docker/larderd.conf");
    let address = settings
        .lines()
        .find_map(|line| line.strip_prefix("admin "));
    let address = address.expect("an admin listener").replace("9150", "0");
    let server = Server::start(&["-v", &format!("--admin={address}"), "--public-metrics"]);
    let port = admin_address(&server).port();
    for ip in [
        IpAddr::from(Ipv4Addr::LOCALHOST),
        Ipv6Addr::LOCALHOST.into(),
    ] {
        let mut client = Client::tcp((ip, port).into());
        client.send("GET /healthz HTTP/1.1\r\nHost: pod\r\n\r\n");
        client.expect("HTTP/1.1 200 OK\r\n");
    }
}

#[test]
fn the_template_unit_differs_only_in_its_files() {
    const OF_FILES: [&str; 3] = ["#", "ReadWritePaths=", "StateDirectoryMode="];
    let settings = |name: &str| -> Vec<String> {
        let text = text(name).replace("larder-instances/%i", "larder");
        let text = text.replace("/etc/larder/%i.conf", "/etc/larder/larderd.conf");
        let lines = text.lines().map(|line| line.replace(", %i", ""));
        lines
            .filter(|line| !OF_FILES.iter().any(|start| line.starts_with(start)))
            .collect()
    };
    assert_eq!(settings("larderd@.service"), settings("larderd.service"));
}

#[test]
fn deb_and_rpm_have_the_same_files() {
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml");
    let manifest = fs::read_to_string(manifest).expect("the manifest");
    let (deb, rpm) = manifest
        .split_once("[package.metadata.generate-rpm]")
        .expect("both are described");
    let deb = deb.split("assets = [").nth(1).expect("a list of files");
    let deb: Vec<(String, String)> = deb
        .lines()
        .filter_map(|line| {
            let mut words = line.trim().strip_prefix("[\"")?.split('"');
            let source = words.next()?.to_owned();
            let target = words.nth(1)?.replace("vendor-completions/", "");
            // dpkg would ask about changed settings, so postinst copies them. rpm never asks.
            assert!(!target.starts_with("etc/"), "{target}");
            let target = target.replace("usr/share/larder/larderd.conf", "etc/larder/larderd.conf");
            let target = target.replace(
                "usr/share/larder/larder-backup",
                "etc/default/larder-backup",
            );
            Some((source, format!("/{target}")))
        })
        .filter(|(source, _)| !source.starts_with("packaging/deb/"))
        .collect();
    let rpm: Vec<(String, String)> = rpm
        .lines()
        .filter_map(|line| {
            let mut words = line.trim().strip_prefix("{ source = \"")?.split('"');
            let source = words.next()?.to_owned();
            Some((source, words.nth(1)?.replace("site-functions/", "")))
        })
        .filter(|(source, _)| !source.starts_with("LICENSE"))
        .collect();
    let staged = deb.iter().filter(|(source, _)| source.contains("/stage/"));
    assert_eq!(staged.count(), 3, "{deb:?}");
    assert_eq!(deb, rpm);
}

/// Here, larderd needs a variable and a group of its unit to read its settings.
#[test]
fn an_upgrade_checks_settings_in_the_environment_of_the_daemon() {
    const SYSTEMCTL: &str = "#!/bin/sh
case $* in
list-units*) echo 'larderd.service loaded active running' ;;
*MainPID*) echo $DAEMON ;;
*User*) echo $ACCOUNT ;;
*) echo \"$*\" ;;
esac
";
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name).to_string_lossy().into_owned();
    let this = std::process::id().to_string();
    let enter = ["--target", &this, "--mount", "--net", "true"];
    if run(Command::new("nsenter").args(enter), "").0 != Some(0) {
        skip("entering a namespace needs root");
        return;
    }
    let mode = |name: &str, mode| fs::set_permissions(path(name), Permissions::from_mode(mode));
    let write = |name: &str, text: &str, bits| {
        fs::write(path(name), text).expect("a file");
        mode(name, bits).expect("a mode");
    };
    // By another process: a program cannot start while this one has its file open, also in a fork for another test.
    let install = |from: &str, to: &str| {
        let (code, output) = run(Command::new("install").args([from, &path(to)]), "");
        assert_eq!(code, Some(0), "{output}");
    };
    mode("", 0o755).expect("a mode");
    write("script", SYSTEMCTL, 0o644);
    install(&path("script"), "systemctl");
    write("token", "0123456789abcdef", 0o640);
    chown(path("token"), None, Some(4321)).expect("a group");
    install(&server::larderd().to_string_lossy(), "larderd");

    let mut command = Command::new("setpriv");
    command.args(["--reuid=65534", "--regid=65534", "--groups=4321"]);
    let port = server::free_port();
    command.args([&path("larderd"), "--admin", "0.0.0.0:0"]);
    command.args(["-p", &port.to_string(), "-c", "100"]);
    server::remove_test_variables(&mut command);
    command.env("LARDER_ADMIN_TOKEN_FILE", path("token"));
    let daemon = Running::start(&mut command);
    let is_ready = || TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok();
    assert!(wait_until(is_ready));
    let search = format!("{}:/usr/bin:/bin", path(""));
    let upgrade = |account: &str| {
        let mut command = Command::new(packaging().join("restart-running.sh"));
        command.arg("systemctl").env("PATH", &search);
        command.env("ACCOUNT", account);
        run(command.env("DAEMON", daemon.id().to_string()), "").1
    };
    assert_eq!(upgrade("larder"), "", "the program is the same");
    fs::rename(path("larderd"), path("old")).expect("a program");
    install(&path("old"), "larderd");
    fs::remove_file(path("old")).expect("a program");
    assert_eq!(upgrade("larder"), "try-restart larderd.service\n");
    // With -u, root has read it.
    mode("token", 0o600).expect("a mode");
    assert!(upgrade("root").starts_with("try-restart"));
    let refused = upgrade("larder");
    let report = "larderd.service still runs the old version";
    assert!(refused.contains(report), "{refused}");
}

#[test]
fn the_package_installs_serves_and_purges_cleanly() {
    needs!("Python clients");
    in_path("dpkg-deb");
    generate::main();
    for program in ["larder", "larderd"] {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/package/share");
        let script = fs::read_to_string(folder.join(format!("{program}.bash"))).expect("a script");
        assert!(script.starts_with(&format!("_{program}()")), "{program}");
    }
    let mut command = python();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/package/scratch.py");
    let daemon = Path::new(env!("CARGO_BIN_EXE_larderd"));
    let programs = daemon.parent().expect("a folder of programs");
    command.arg(script).arg("--programs").arg(programs);
    let (code, output) = run(&mut command, "");
    if code == Some(77) {
        skip(&output);
        return;
    }
    assert_eq!(code, Some(0), "{output}");
    assert!(output.contains("purged, nothing is left"), "{output}");
}

#[test]
fn command_lines_of_images_and_manifests_are_accepted() {
    needs!("Python clients");
    let conf = packaging().join("docker/larderd.conf");
    let conf = conf.to_string_lossy();
    let chart = manifests(&[]);
    let names = manifest(&chart, "ConfigMap").split("nodes: |\n").nth(1);
    let nodes = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&nodes, names.expect("the nodes").replace(' ', "")).expect("a file");
    let nodes = nodes.path().to_string_lossy();
    // The check looks at the directory of the state file, which is a volume in the pod.
    let volume = tempfile::tempdir().expect("a directory");
    let volume = volume.path().to_string_lossy();
    let options = "extraArgs={--cluster-min-nodes=2,--cluster-dns-interval=10}";
    for (file, text, count) in [
        ("larderd.conf", text("docker/larderd.conf"), 0),
        ("compose.yaml", text("docker/compose.yaml"), 2),
        ("chart", chart.clone(), 4),
        (
            "another source",
            manifests(&["extraArgs={--cluster-dns=cache.lan}"]),
            4,
        ),
        ("more options", manifests(&[options]), 6),
        ("replication", manifests(&[CHART_RULES]), 6),
    ] {
        let arguments: Vec<String> = text
            .lines()
            .filter_map(|line| line.trim().strip_prefix("- \"--")?.strip_suffix('"'))
            .map(|word| word.replace("/var/lib/larder", &volume))
            .map(|word| word.replace("$(POD_NAME)", "cache-larder-0"))
            .map(|word| format!("--{}", word.replace("/etc/larder/cluster/nodes", &nodes)))
            .collect();
        assert_eq!(arguments.len(), count, "{file}");
        let mut flags = vec!["--config", &conf, "--check-config"];
        flags.extend(arguments.iter().map(String::as_str));
        let ended = server::run(&flags, &[]);
        assert_eq!(ended.code, Some(0), "{file}: {}", ended.stderr);
        let good = ended.stdout.contains("The configuration is valid.");
        assert!(good, "{file}: {}", ended.stdout);
    }
}

const CHART_RULES: &str = "replication.rules={shop:_session_id:=dalli}";

/// Renders the chart with these values, or returns the error of Helm.
fn render(values: &[&str]) -> Result<String, String> {
    render_chart(&packaging().join("kubernetes/larder"), values)
}

fn render_chart(chart: &Path, values: &[&str]) -> Result<String, String> {
    let mut command = Command::new(in_path("helm"));
    command.args(["template", "cache", "--namespace", "web"]);
    command.arg(chart);
    for value in values {
        let is_json = value.contains('"');
        command.args([if is_json { "--set-json" } else { "--set" }, value]);
    }
    match run(&mut command, "") {
        (Some(0), output) => Ok(output),
        (_, output) => Err(output),
    }
}

pub(crate) fn manifests(values: &[&str]) -> String {
    render(values).unwrap_or_else(|error| panic!("{values:?}: {error}"))
}

/// Returns the notes that Helm prints after an installation. `helm template` omits them, so this wraps them in a
/// manifest.
fn notes(values: &[&str]) -> String {
    let directory = tempfile::tempdir().expect("a directory");
    let chart = directory.path().join("larder");
    let mut duplicate = Command::new("cp");
    duplicate
        .arg("-r")
        .arg(packaging().join("kubernetes/larder"));
    assert!(duplicate.arg(&chart).status().expect("cp").success());
    let wrapper = r#"notes: {{ include "larder/templates/NOTES.txt" . | toJson }}"#;
    fs::write(chart.join("templates/notes.yaml"), wrapper).expect("a file");
    let all = render_chart(&chart, values).expect("manifests");
    let notes = all.lines().find_map(|line| line.strip_prefix("notes: "));
    serde_json::from_str(notes.expect("the notes")).expect("a string")
}

/// The manifest of this kind.
fn manifest<'m>(manifests: &'m str, kind: &str) -> &'m str {
    let start = format!("\nkind: {kind}\n");
    let mut all = manifests.split("\n---\n");
    let found = all.find(|manifest| manifest.contains(&start));
    found.unwrap_or_else(|| panic!("no {kind} in {manifests}"))
}

/// The manifest with this kind and name.
#[track_caller]
fn object<'m>(manifests: &'m str, kind: &str, name: &str) -> &'m str {
    let header = format!("\nkind: {kind}\nmetadata:\n  name: {name}\n");
    let mut all = manifests.split("\n---\n");
    let found = all.find(|manifest| manifest.contains(&header));
    found.unwrap_or_else(|| panic!("no {kind} {name} in {manifests}"))
}

fn pod_template(manifests: &str) -> &str {
    let set = manifest(manifests, "StatefulSet");
    set.split_once("\n  template:\n").expect("pods").1
}

#[test]
fn the_helm_chart_is_valid() {
    needs!("helm");
    let mut lint = Command::new(in_path("helm"));
    lint.args(["lint", "--strict"]);
    let (code, output) = run(lint.arg(packaging().join("kubernetes/larder")), "");
    assert_eq!(code, Some(0), "{output}");
    let all = manifests(&["memoryLimit=2000000"]);
    let image = format!(
        "image: docker.io/library/larder:{}\n",
        env!("CARGO_PKG_VERSION")
    );
    for line in [
        &*image,
        // The nodes may connect to each other.
        "            matchLabels:\n              app.kubernetes.io/name: larder\n",
        "memory: 2007284Mi\n",
        "cache-larder-client: \"true\"\n",
        "runAsUser: 11211\n",
        // Lists of keys need a folder that can be written.
        "- name: TMPDIR\n              value: /var/lib/larder\n",
    ] {
        assert!(all.contains(line), "{line} in {all}");
    }
    assert!(!all.contains("PodMonitor"));
    // `kubectl apply` without a namespace would put them into another one.
    let objects = all.matches("\nkind: ").count();
    assert_eq!(
        all.matches("\n  namespace: web\n").count(),
        objects,
        "{all}"
    );
    // Clients learn of a new address before the next pod is replaced.
    assert!(all.contains("\n  minReadySeconds: 90\n"));
    for (value, seconds) in [("0", 0), ("30", 30), ("null", 90)] {
        let all = manifests(&[&format!("minReadySeconds={value}")]);
        let line = format!("\n  minReadySeconds: {seconds}\n");
        assert!(all.contains(&line), "{value}: {all}");
    }
    let pinned = manifests(&["image.repository=registry/larder@sha256:abc"]);
    assert!(
        pinned.contains("image: registry/larder@sha256:abc\n"),
        "{pinned}"
    );
    let with_login = manifests(&["networkPolicy.enabled=false"]);
    assert!(!with_login.contains("NetworkPolicy"), "{with_login}");
}

#[test]
fn scaling_the_chart_extends_the_node_list_and_restarts_no_pod() {
    needs!("helm");
    let list = |count: usize| -> String {
        let names = (0..count).map(|index| {
            format!("    cache-larder-{index}.cache-larder.web.svc.cluster.local.:11211\n")
        });
        format!("data:\n  nodes: |\n{}", names.collect::<String>())
    };
    let three = manifests(&[]);
    for count in [1, 3, 4] {
        let all = manifests(&[&format!("replicaCount={count}")]);
        assert!(all.contains(&format!("\n  replicas: {count}\n")));
        let nodes = manifest(&all, "ConfigMap").trim_end();
        assert!(nodes.ends_with(list(count).trim_end()), "{nodes}");
        assert_eq!(pod_template(&all), pod_template(&three));
    }
    // A pod can run before it is listed, so that its items can move.
    let all = manifests(&["replicaCount=4", "listedCount=3"]);
    assert!(all.contains("\n  replicas: 4\n"));
    let nodes = manifest(&all, "ConfigMap").trim_end();
    assert!(nodes.ends_with(list(3).trim_end()), "{nodes}");
    assert_eq!(pod_template(&all), pod_template(&three));
}

#[test]
fn another_source_of_the_node_list_replaces_that_of_the_chart() {
    needs!("helm");
    for (argument, replaces) in [
        ("--cluster-dns=_memcache._tcp.cache", true),
        ("--cluster-dns-names=/etc/nodes", true),
        ("--cluster-etcd=http://etcd:2379", true),
        ("--cluster-file", true),
        ("--cluster-source=none", true),
        ("--cluster-source=dns", false),
        ("--cluster-dns-interval=10", false),
        ("--advertise=cache-1", false),
    ] {
        let all = manifests(&[&format!("extraArgs={{{argument}}}")]);
        assert!(all.contains(argument), "{all}");
        let has_own = all.contains("--cluster-dns-names=/etc/larder/cluster/nodes");
        assert_eq!(has_own, !replaces, "{argument}");
    }
}

#[test]
fn a_replicating_pod_has_the_same_name_for_itself_its_peers_and_its_clients() {
    needs!("helm");
    let domain = "cache-larder.web.svc.cluster.local";
    for value in [CHART_RULES, "extraArgs={--copies=shop:_session_id:=dalli}"] {
        let all = manifests(&[value]);
        for line in [
            "- \"--copies=shop:_session_id:=dalli\"\n",
            &format!("- \"--advertise=$(POD_NAME).{domain}\"\n"),
            "- name: POD_NAME\n",
            "terminationGracePeriodSeconds: 780\n",
            "            terminationGracePeriodSeconds: 30\n",
            " || sleep 90; sleep 60\n",
            "memory: 1192Mi\n",
        ] {
            assert!(pod_template(&all).contains(line), "{line} in {all}");
        }
        let notes = notes(&[value]);
        for index in 0..3 {
            let name = format!("cache-larder-{index}.{domain}");
            assert!(all.contains(&format!("    {name}.:11211\n")), "{all}");
            assert!(notes.contains(&format!("    {name}:11211\n")), "{notes}");
        }
    }
    // Another source has names of its own.
    let etcd = [CHART_RULES, "extraArgs={--cluster-etcd=http://etcd:2379}"];
    assert!(!manifests(&etcd).contains("--advertise"));
    assert!(!notes(&etcd).contains(&format!("cache-larder-0.{domain}")));
    assert!(!manifests(&[]).contains("POD_NAME\n"));
}

#[test]
fn the_chart_passes_credentials_to_replication() {
    needs!("helm");
    let credentials = "replication.user=node,replication.passwordFile=/p,replication.caFile=/a,\
                       replication.certFile=/c,replication.keyFile=/k";
    let all = manifests(&[CHART_RULES, credentials]);
    for option in [
        "user=node",
        "password-file=/p",
        "ca=/a",
        "cert=/c",
        "key=/k",
    ] {
        assert!(all.contains(&format!("- \"--copies-{option}\"\n")), "{all}");
    }
    // larderd rejects credentials without a rule, so removing the rules must be enough to disable replication.
    assert_eq!(manifests(&[credentials]), manifests(&[]));
}

#[test]
fn a_large_pod_has_room_for_busy_connections_on_64_cores() {
    needs!("helm");
    const CONNECTIONS_MIB: u64 = 16;
    for (limit_gib, measured_mib) in [(16, 110), (32, 193), (48, 235), (64, 255)] {
        let all = manifests(&[&format!("memoryLimit={limit_gib}Gi")]);
        let (_, nodes) = all.split_once("\nkind: StatefulSet\n").expect("nodes");
        let (_, size) = nodes.split_once(" memory: ").expect("resources");
        let (size, _) = size.split_once("Mi").expect("a unit");
        let allowed_mib = size.parse::<u64>().expect("a size") - (limit_gib << 10);
        assert!(
            allowed_mib >= measured_mib + CONNECTIONS_MIB,
            "{limit_gib} GiB: {allowed_mib} MiB"
        );
    }
}

#[test]
fn limits_of_the_chart_can_have_units() {
    needs!("helm");
    for cpu in ["2", "0.5", "500m"] {
        let all = manifests(&[&format!("cpu={cpu}")]);
        assert!(all.contains(&format!("cpu: \"{cpu}\"\n")), "{all}");
    }
    for (value, limit, memory) in [
        ("memoryLimit=1024", "--memory-limit=1024", "1120Mi"),
        ("memoryLimit=\"2048\"", "--memory-limit=2048", "2144Mi"),
        ("memoryLimit=512Mi", "--memory-limit=512", "608Mi"),
        ("memoryLimit=1Gi", "--memory-limit=1024", "1120Mi"),
        ("connLimit=8192", "--conn-limit=8192", "1152Mi"),
        ("connLimit=\"8192\"", "--conn-limit=8192", "1152Mi"),
        ("connLimit=4k", "--conn-limit=4000", "1119Mi"),
    ] {
        let all = manifests(&[value]);
        let limit = format!("- \"{limit}\"\n");
        assert!(all.contains(&limit), "{value}: {all}");
        assert_eq!(
            all.matches(&format!("memory: {memory}\n")).count(),
            2,
            "{value}: {all}"
        );
    }
}

#[test]
fn the_chart_refuses_unknown_names_and_wrong_values() {
    needs!("helm");
    for value in [
        "memorylimit=1024",
        "resources.limit.cpu=1",
        "image.name=larder",
        "memoryLimit=0",
        "memoryLimit=1Gb",
        "memoryLimit=much",
        "connLimit=0",
        "connLimit=4x",
        "replicaCount=many",
        "replication.rules={session:}",
        "replication.rule={session:=dalli}",
        // Kubernetes would refuse these after it has created a part of the objects.
        "cpu=lots",
        "fullnameOverride=My_Cache",
        "fullnameOverride=my.cache",
        "nodeSelector.gpu=true",
        "selectorLabels.app=1",
        "podLabels.app=1",
        "podAnnotations.scrape=true",
        "podMonitor.labels.release=1",
        "imagePullSecrets={regcred}",
        "tolerations={gpu}",
        "extraVolumes={tls}",
        "extraVolumeMounts={tls}",
    ] {
        let name = value.split(['=', '.']).next().expect("a name");
        let error = render(&[value]).expect_err(value);
        assert!(error.contains(name), "{value}: {error}");
    }
}

#[test]
fn the_configuration_endpoint_of_the_chart_is_one_address_for_the_ready_nodes() {
    needs!("helm");
    let all = manifests(&[]);
    let service = object(&all, "Service", "cache-larder-discovery");
    assert!(service.contains("selector:\n    app.kubernetes.io/name: larder\n"));
    assert!(!service.contains("clusterIP") && !service.contains("publishNotReadyAddresses"));
    assert!(notes(&[]).contains("    cache-larder-discovery.web.svc.cluster.local:11211\n"));
    assert!(!manifests(&["pair=true"]).contains("discovery"));
}

/// `make test-kubernetes` covers existing releases, which keep their policy.
#[test]
fn a_new_release_that_replicates_manages_its_pods_in_order() {
    needs!("helm");
    let cases: [(&[&str], &str, bool); 4] = [
        (&[], "Parallel", false),
        (&["pair=true"], "OrderedReady", false),
        (&[CHART_RULES], "OrderedReady", false),
        (
            &["pair=true", "podManagementPolicy=Parallel"],
            "Parallel",
            true,
        ),
    ];
    for (values, policy, has_warning) in cases {
        let line = format!("\n  podManagementPolicy: {policy}\n");
        assert!(manifests(values).contains(&line), "{values:?}");
        assert_eq!(notes(values).contains("--cascade=orphan"), has_warning);
    }
}

#[test]
fn the_chart_takes_the_usual_values_for_its_pods() {
    needs!("helm");
    assert!(pod_template(&manifests(&[])).contains("topologyKey: topology.kubernetes.io/zone\n"));
    let all = manifests(&[
        "pair=true,spreadAcross=none,priorityClassName=high,resources.limits.memory=3Gi",
        r#"podLabels={"team":"web","app.kubernetes.io/name":"other"}"#,
        r#"podAnnotations={"prometheus.io/scrape":"false"}"#,
        r#"affinity={"nodeAffinity":{}}"#,
        r#"topologySpreadConstraints=[{"maxSkew":1,"topologyKey":"rack"}]"#,
    ]);
    let nodes = pod_template(&all);
    for pods in [nodes, manifest(&all, "Deployment")] {
        for line in [
            "        team: web\n",
            "        prometheus.io/scrape: \"false\"\n",
            "      priorityClassName: \"high\"\n",
        ] {
            assert!(pods.contains(line), "{line} in {pods}");
        }
    }
    // A pod without the label of the selector would belong to no Service.
    assert!(!all.contains("name: other"), "{all}");
    for line in [
        "      affinity:\n        nodeAffinity: {}\n      topologySpreadConstraints:\n        - labelSelector:\n",
        "app.kubernetes.io/name: larder\n          maxSkew: 1\n          topologyKey: rack\n",
        "resources:\n            limits:\n              memory: 3Gi\n",
    ] {
        assert!(nodes.contains(line), "{line} in {nodes}");
    }
}

#[test]
fn the_chart_fits_into_other_clusters() {
    needs!("helm");
    // OpenShift selects the user and the group.
    let all = manifests(&["podSecurityContext.runAsNonRoot=true"]);
    assert!(
        !all.contains("runAsUser") && !all.contains("fsGroup"),
        "{all}"
    );
    // Namespaces with restricted pods require it.
    assert!(all.contains("seccompProfile"), "{all}");

    // As a part of another chart.
    manifests(&["enabled=true", "global.registry=example"]);

    // `helm upgrade --reuse-values` from a release without these values.
    let old = manifests(&[
        "podSecurityContext=null",
        "podMonitor=null",
        "replication=null",
        "resources=null,affinity=null,topologySpreadConstraints=null",
        "podLabels=null,podAnnotations=null,priorityClassName=null",
    ]);
    assert_eq!(old, manifests(&[]));

    let all = manifests(&[
        "podMonitor.enabled=true",
        "podMonitor.labels.release=prometheus",
    ]);
    let monitor = manifest(&all, "PodMonitor");
    for line in [
        "    release: prometheus\n",
        "    matchLabels:\n      app.kubernetes.io/name: larder\n",
        "    - port: metrics",
    ] {
        assert!(monitor.contains(line), "{monitor}");
    }

    // With the hash that Kubernetes adds, the label of a pod has at most 63 characters.
    let all = manifests(&[&format!(
        "fullnameOverride={}-{}",
        "a".repeat(51),
        "b".repeat(9)
    )]);
    let name = format!("\n  name: {}\n", "a".repeat(51));
    assert!(manifest(&all, "StatefulSet").contains(&name), "{all}");
}

/// The manifest `cache.yaml` of an earlier version. Kubernetes does not change the selector and the service name of a
/// StatefulSet.
#[test]
fn the_helm_chart_can_take_over_the_cluster_of_a_manifest() {
    needs!("helm");
    let values = ["fullnameOverride=cache", "selectorLabels.app=cache"];
    let manifests = manifests(&values);
    let count = |text: &str| manifests.matches(text).count();
    // Service, PodDisruptionBudget, NetworkPolicy and StatefulSet.
    assert_eq!(count("\nmetadata:\n  name: cache\n"), 4, "{manifests}");
    // The headless Service and the configuration endpoint.
    assert_eq!(count("\n  selector:\n    app: cache\n  ports:"), 2);
    assert_eq!(count("\n  serviceName: cache\n"), 1);
    assert_eq!(count("\n  podManagementPolicy: Parallel\n"), 1);
    let selector = "\n  selector:\n    matchLabels:\n      app: cache\n";
    assert_eq!(count(&format!("{selector}  template:")), 1);
    assert_eq!(count("\n              cache-client: \"true\"\n"), 1);
    assert_eq!(count("app.kubernetes.io"), 0);
}

/// Alerts that a day of metrics of these targets would raise. Each series has a constant value.
fn raised(series: &[(&str, u8)], alert: &str) -> usize {
    let folder = tempfile::tempdir().expect("a folder");
    let rules = packaging().join("prometheus/larder.rules.yml");
    let inputs: String = series
        .iter()
        .map(|(name, value)| format!("      - {{series: '{name}', values: '{value}x60'}}\n"))
        .collect();
    let test = format!(
        "rule_files: ['{}']\nevaluation_interval: 1m\ntests:\n  - interval: 1m\n    \
         input_series:\n{inputs}    alert_rule_test:\n      - {{eval_time: 50m, alertname: {alert}}}\n",
        rules.display()
    );
    let file = folder.path().join("test.yml");
    fs::write(&file, test).expect("a file");
    let mut command = Command::new(in_path("promtool"));
    let (code, output) = run(command.args(["test", "rules"]).arg(&file), "");
    // The test expects no alert, and prints those that it got.
    let count = output.matches("Labels:{alertname").count();
    assert_eq!(code == Some(0), count == 0, "{output}");
    count
}

#[test]
fn alerts_tell_clusters_of_one_job_apart() {
    needs!("promtool");
    let list = |release: &str, node: u8, checksum: u8| {
        let labels = format!("job=\"kubernetes-pods\",app_kubernetes_io_instance=\"{release}\"");
        (
            format!("larder_cluster_config_checksum{{{labels},instance=\"{release}{node}\"}}"),
            checksum,
        )
    };
    let count = |all: &[(String, u8)]| {
        let all: Vec<_> = all.iter().map(|(name, value)| (&**name, *value)).collect();
        raised(&all, "LarderListsDiffer")
    };
    let healthy = [list("a", 0, 3), list("a", 1, 3), list("b", 0, 7)];
    assert_eq!(count(&healthy), 0);
    assert_eq!(count(&[&healthy[..], &[list("b", 1, 8)]].concat()), 1);
}

#[test]
fn a_node_that_is_down_raises_an_alert_in_any_job() {
    needs!("promtool");
    let down = |more: &[(&str, u8)]| raised(more, "MemcachedDown");
    let up = "up{job=\"kubernetes-pods\",instance=\"a\"}";
    let memcached = "memcached_up{job=\"kubernetes-pods\",instance=\"a\"}";
    assert_eq!(down(&[(up, 0), (memcached, 1)]), 1);
    assert_eq!(down(&[(up, 1), (memcached, 1)]), 0);
    // A target of another kind.
    assert_eq!(down(&[(up, 0)]), 0);
    assert_eq!(down(&[("up{job=\"memcached\",instance=\"a\"}", 0)]), 1);
}

/// Returns a `PATH` like that of the image, and creates its link `memcached` in `directory`.
fn image_path(directory: &Path) -> String {
    let daemon = Path::new(env!("CARGO_BIN_EXE_larderd"));
    symlink(daemon, directory.join("memcached")).expect("a link");
    let programs = daemon.parent().expect("a directory of programs");
    format!(
        "{}:{}:/usr/bin:/bin",
        path_text(directory),
        path_text(programs)
    )
}

#[test]
fn the_image_names_the_process_memcached_unless_the_command_is_larderd() {
    let links = tempfile::tempdir().expect("a directory");
    let path = image_path(links.path());
    for (arguments, name) in [
        (&[][..], "memcached\n"),
        (&["-m", "16"], "memcached\n"),
        (&["memcached"], "memcached\n"),
        (&["larderd"], "larderd\n"),
    ] {
        let port = server::free_port();
        let flags = format!("-u root -l 127.0.0.1 -p {port} -t 1 -c 100");
        let mut command = Command::new(packaging().join("docker/docker-entrypoint.sh"));
        server::remove_test_variables(&mut command);
        command.args(arguments).env("PATH", &path);
        let daemon = Running::start(command.env("MEMCACHED_EXTRA_FLAGS", flags));
        let is_ready = || TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok();
        assert!(wait_until(is_ready), "{arguments:?}");
        let actual = fs::read_to_string(format!("/proc/{}/comm", daemon.id()));
        assert_eq!(actual.expect("a process"), name, "{arguments:?}");
    }
}

#[test]
fn the_image_accepts_options_or_a_command() {
    let script = packaging().join("docker/docker-entrypoint.sh");
    let links = tempfile::tempdir().expect("a directory");
    let path = image_path(links.path());
    for (arguments, answer) in [
        (&["-V"][..], "memcached 1.6.47 compatible"),
        (&["larder", "--version"], "larder "),
        (&["echo", "something"], "something\n"),
    ] {
        let mut command = Command::new(&script);
        let (code, output) = run(command.args(arguments).env("PATH", &path), "");
        assert_eq!(code, Some(0), "{arguments:?}: {output}");
        assert!(output.contains(answer), "{arguments:?}: {output}");
    }
}

#[test]
fn a_socket_closes_the_ports_of_the_image_as_in_memcached() {
    let links = tempfile::tempdir().expect("a directory");
    let path = image_path(links.path());
    let print = |arguments: &str, variables: &[(&str, &str)]| {
        let mut command = Command::new(packaging().join("docker/docker-entrypoint.sh"));
        command.args(arguments.split(' ')).arg("--print-config");
        command.env("LARDER_CONFIG", packaging().join("docker/larderd.conf"));
        command.env("PATH", &path).envs(variables.iter().copied());
        run(&mut command, "").1
    };
    let has_only_the_socket = |output: &str| {
        let lines = ["\nunix-socket /x ", "\nport 0 ", "\nudp-port 0 "];
        lines.iter().all(|line| output.contains(line))
    };
    for arguments in [
        "-s /x",
        "-vs /x",
        "--print-config -s /x --",
        "-p 5 -U 5 -a 0777 -s /x",
        "-s/x -l ::1",
        "larderd --unix-socket=/x",
        "memcached -s /x -p 5 -l ::1",
    ] {
        let output = print(arguments, &[]);
        assert!(has_only_the_socket(&output), "{arguments}: {output}");
    }
    for variable in [
        ("LARDER_UNIX_SOCKET", "/x"),
        ("MEMCACHED_EXTRA_FLAGS", "-s /x"),
    ] {
        let output = print("-v", &[variable, ("MEMCACHED_PORT_NUMBER", "5")]);
        assert!(has_only_the_socket(&output), "{variable:?}: {output}");
    }
    for arguments in ["-v", "-l /x,*", "-o slab_automove=0 --snapshot=-s"] {
        let output = print(arguments, &[]);
        assert!(output.contains("\nport 11211 "), "{arguments}: {output}");
    }
    // larderd's own file has larderd's rule.
    let mounted = text_file("-l *\nunix-socket /x\n");
    let output = print("-v", &[("LARDER_CONFIG", path_text(mounted.path()))]);
    assert!(output.contains("`listen /x,*`"), "{output}");
}

#[test]
fn the_chart_refuses_a_socket_that_would_close_the_port() {
    needs!("helm");
    for arguments in ["extraArgs={-s,/x}", "extraArgs={-vs,/x}"] {
        let error = render(&[arguments]).expect_err("a refusal");
        assert!(error.contains("--listen=PATH,*"), "{error}");
    }
    manifests(&["extraArgs={-S,--slab-growth-factor=1.1}"]);
}

#[test]
fn the_image_accepts_the_variables_of_bitnami() {
    let folder = tempfile::tempdir().expect("a folder");
    let programs = Path::new(env!("CARGO_BIN_EXE_larderd")).parent();
    let path = programs.expect("a folder of programs").to_string_lossy();
    let mut command = Command::new(packaging().join("docker/docker-entrypoint.sh"));
    command.args(["larderd", "-m", "96", "--print-config"]);
    command.env("PATH", format!("{path}:/usr/bin:/bin"));
    // Its files do not replace the star.
    command.current_dir(folder.path());
    command.env("TMPDIR", folder.path()).envs([
        ("MEMCACHED_PASSWORD", "a:b c"),
        ("MEMCACHED_CACHE_SIZE", "128"),
        ("MEMCACHED_MAX_CONNECTIONS", "77"),
        ("MEMCACHED_EXTRA_FLAGS", "-R 7 -v -l *"),
    ]);
    let (code, output) = run(&mut command, "");
    assert_eq!(code, Some(0), "{output}");
    let users = fs::read_dir(folder.path()).expect("a folder").next();
    let users = users.expect("a users file").expect("a file").path();
    assert_eq!(fs::read_to_string(&users).expect("text"), "root:a:b c\n");
    let login = format!("auth-file {}", users.display());
    let settings = [
        "conn-limit 77 ",
        "memory-limit 96",
        "max-reqs-per-event 7 ",
        "listen * ",
        &login,
    ];
    for wanted in settings {
        assert!(output.contains(wanted), "{wanted}: {output}");
    }
}

#[test]
fn the_health_check_of_the_container_logs_in() {
    let compose = text("docker/compose.yaml");
    let test = compose.split_once("test: [\"CMD\", ");
    let (_, words) = test.expect("a health check");
    let words = words.split_once(']').expect("an end").0.split(", ");
    let words: Vec<&str> = words.map(|word| word.trim_matches('"')).collect();
    let users = text_file("root:secret\n");
    let programs = Path::new(env!("CARGO_BIN_EXE_larderd")).parent();
    let path = programs.expect("a folder of programs").to_string_lossy();
    for (flags, password) in [(&["-Y", path_text(users.path())][..], "secret"), (&[], "")] {
        let server = Server::start(flags);
        let scripts = packaging().join("docker");
        let mut command = Command::new(words[0]);
        command.args(&words[1..]).envs([
            (
                "PATH",
                &*format!("{path}:{}:/usr/bin:/bin", path_text(&scripts)),
            ),
            ("LARDER_SERVER", &server.address().to_string()),
            ("MEMCACHED_PASSWORD", password),
        ]);
        let (code, output) = run(&mut command, "");
        assert_eq!(code, Some(0), "{output}");
    }
}

#[test]
fn the_variables_of_bitnami_can_name_files() {
    let folder = tempfile::tempdir().expect("a folder");
    let programs = Path::new(env!("CARGO_BIN_EXE_larderd")).parent();
    let path = programs.expect("a folder of programs").to_string_lossy();
    let mut command = Command::new(packaging().join("docker/docker-entrypoint.sh"));
    command.args(["larderd", "--print-config"]);
    command.env("PATH", format!("{path}:/usr/bin:/bin"));
    command.env("TMPDIR", folder.path());
    let files = tempfile::tempdir().expect("a folder");
    for (name, value) in [
        ("USERNAME", "ann"),
        ("PASSWORD", "$a \"b' c"),
        ("LISTEN_ADDRESS", "127.0.0.2"),
        ("PORT_NUMBER", "11311"),
        ("CACHE_SIZE", "128"),
        ("MAX_CONNECTIONS", "77"),
        ("MAX_ITEM_SIZE", "2m"),
        ("THREADS", "3"),
        ("EXTRA_FLAGS", "-R 7 -v"),
    ] {
        let file = files.path().join(name);
        fs::write(&file, format!("{value}\n")).expect("a file");
        command.env(format!("MEMCACHED_{name}_FILE"), &file);
    }
    let (code, output) = run(&mut command, "");
    assert_eq!(code, Some(0), "{output}");
    let users = fs::read_dir(folder.path()).expect("a folder").next();
    let users = users.expect("a users file").expect("a file").path();
    assert_eq!(fs::read_to_string(&users).expect("text"), "ann:$a \"b' c\n");
    let settings = [
        "listen 127.0.0.2 ",
        "port 11311 ",
        "memory-limit 128 ",
        "conn-limit 77 ",
        "max-item-size 2",
        "threads 3 ",
        "max-reqs-per-event 7 ",
    ];
    for wanted in settings {
        assert!(output.contains(wanted), "{wanted}: {output}");
    }
}

/// The builder of Docker 20.10 does not know the options of BuildKit, and reads this ignore file only.
#[test]
fn the_image_needs_no_buildkit() {
    let dockerfile = text("docker/Dockerfile");
    for instruction in dockerfile.lines().filter(|line| !line.starts_with('#')) {
        let options = instruction.split(' ').filter(|word| word.starts_with("--"));
        let is_copy = instruction.starts_with("COPY ");
        let mut unknown = options.filter(|option| is_copy && !option.starts_with("--from="));
        assert_eq!(unknown.next(), None, "{instruction}");
        assert!(!instruction.contains("--mount") && !instruction.contains("<<"));
    }
    assert!(!dockerfile.starts_with("# syntax"), "{dockerfile}");
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    assert!(root.join(".dockerignore").exists());
    let script = fs::metadata(packaging().join("docker/docker-entrypoint.sh")).expect("a script");
    assert_eq!(script.permissions().mode() & 0o555, 0o555);
}

#[test]
fn files_copied_by_the_dockerfile_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let dockerfile = text("docker/Dockerfile");
    let mut seen = 0;
    for line in dockerfile.lines().filter(|line| line.starts_with("COPY ")) {
        let words: Vec<&str> = line.split_whitespace().skip(1).collect();
        let (_, sources) = words.split_last().expect("a target");
        if sources.iter().any(|word| word.starts_with("--from")) {
            continue;
        }
        for source in sources.iter().filter(|word| !word.starts_with("--")) {
            assert!(root.join(source).exists(), "{source}");
            seen += 1;
        }
    }
    assert!(seen > 3, "{dockerfile}");
}
