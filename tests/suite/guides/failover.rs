//! The guide `docs/reference/replicated-clusters.md`, the steps for replication in `docs/tls-and-authentication.md`,
//! and the table of web frameworks in `docs/reference/failover.md`.
//!
//! A client library learns that a node is down by failing, so the outcome depends on how long the web server keeps a
//! client object. Run the tests with `--nocapture` to see the figures for the table.

use std::time::Duration;

use rustix::process::Signal;

use super::EXAMPLES;
use super::security::{CLIENTS, TUTORIAL};
use super::site::{NODE_COUNT, Site, USER_COUNT, command, recipe, section};
use crate::support::code_block::CodeBlock;
use crate::support::process::wait_until;

/// A node has about a third of the sessions. The share varies with the hashing scheme and the port.
const SESSIONS_OF_A_NODE_MIN: usize = USER_COUNT / 10;

/// Workers times threads in the recipe's gunicorn command. Each thread has its own client.
const GUNICORN_CLIENT_COUNT: usize = 4;

/// The pause that the manual asks for in a rolling restart: twice the retry delay of the recipes.
const RESTART_PAUSE: Duration = Duration::from_secs(10);

/// The blocks that start the web servers and count the visits.
fn rehearsal() -> Vec<CodeBlock> {
    section(EXAMPLES, "Rehearse a node failure")
}

fn rails() -> Site {
    let site = Site::new("rails", "/visits");
    site.run(command(&section(EXAMPLES, "Rails"), "rails new"));
    site.add_files(&recipe("Rails"));
    site.run("bundle install --local");
    site
}

fn django() -> Site {
    let site = Site::new("django", "/visits");
    site.add_files(&recipe("Django"));
    site
}

/// Django with its own backend for pymemcache, instead of that of the recipe.
fn django_with_pymemcache() -> Site {
    let site = django();
    // A client that retries the node in the middle of a test would fail again, hence the long dead_timeout.
    site.append(
        "shop/settings.py",
        "CACHES['sessions']['BACKEND'] = 'django.core.cache.backends.memcached.PyMemcacheCache'
CACHES['sessions']['OPTIONS'].update(ignore_exc=True, dead_timeout=3600)
",
    );
    site
}

fn django_with_pylibmc() -> Site {
    let site = django();
    site.edit_config("=pymemcache", "=ketama");
    site.append(
        "shop/settings.py",
        "CACHES['sessions']['BACKEND'] = 'django.core.cache.backends.memcached.PyLibMCCache'
CACHES['sessions']['OPTIONS'] = {'behaviors': {'ketama': True, 'remove_failed': 1, 'dead_timeout': 3600}}
",
    );
    site
}

fn php() -> Site {
    let site = Site::new("php", "/");
    site.remove("cache.php");
    site.add_files(&recipe("PHP"));
    // If the greeting were on the killed node, its requests would take the failures instead of the session.
    site.edit("index.php", "$cache->get(\"greeting\")", "\"Visit\"");
    site
}

/// PHP with the session handler of the extension. Returns the site and the command of its web server.
fn php_ini(settings: &[&str]) -> (Site, String) {
    let site = php();
    site.edit_config("shop:session:=ketama-weighted", "memc.sess.key.=ketama");
    let handler = "session_set_save_handler(new CacheSessions($cache));";
    site.edit("index.php", handler, "");
    let handler = [
        "session.save_handler=memcached",
        "session.save_path=\"10.0.0.1:11211,10.0.0.2:11211,10.0.0.3:11211\"",
    ];
    let mut web_server = php_server().trim_end().to_owned();
    for setting in handler.iter().chain(settings) {
        web_server += &format!(" -d '{setting}'");
    }
    (site, web_server)
}

fn puma() -> String {
    command(&rehearsal(), "bundle exec puma").to_owned()
}

fn gunicorn() -> String {
    command(&rehearsal(), "gunicorn").to_owned()
}

fn uvicorn() -> String {
    command(&rehearsal(), "uvicorn").to_owned()
}

fn php_server() -> String {
    command(&rehearsal(), "php -S").to_owned()
}

/// Adds TLS and users to the nodes, and these settings to the application.
fn secure(site: &Site, client_settings: &[CodeBlock]) {
    let headings = [
        "1. Issue the certificates",
        "2. Accept TLS",
        "3. Move the peers",
        "1. Create the users",
        "2. Enable authentication",
        "Client certificates",
    ];
    let mut blocks: Vec<_> = headings
        .iter()
        .flat_map(|it| section(TUTORIAL, it))
        .collect();
    // The guide's advice for a new cache.
    blocks.retain(|block| !block.text.starts_with("user *") && !block.text.contains("systemctl"));
    for block in &mut blocks {
        block.text = block.text.replace("tls preferred", "tls required");
    }
    let scripts = blocks.iter().filter(|block| block.language == "sh");
    let script: String = scripts.map(|block| block.text.as_str()).collect();
    // The guide's certificate is for two nodes.
    site.run(&script.replace("IP:10.0.0.2", "IP:10.0.0.2,IP:10.0.0.3"));
    site.add_files(&blocks);
    site.add_files(client_settings);
}

/// Opens the site and kills a node. Returns the number of pages without their session, in two rounds of all users.
fn kill_a_node(site: &mut Site, web_server: &str) -> [usize; 2] {
    site.open(web_server);
    site.stop_node(1, Signal::KILL);
    count_failures(site)
}

fn count_failures(site: &mut Site) -> [usize; 2] {
    let failures = [site.visit(), site.visit()];
    let test = std::thread::current();
    let test = test.name().unwrap_or_default();
    println!("{test}: {failures:?} of {USER_COUNT} pages without their session");
    failures
}

/// Runs the `visit` function of the rehearsal, and compares its output with the one shown for this round.
#[track_caller]
fn assert_rehearsal_round(site: &Site, round: usize) {
    let blocks = rehearsal();
    let output = site.run(&format!("{}visit", command(&blocks, "visit()")));
    let lines = blocks.last().expect("a block").text.lines();
    let mut outputs = lines.filter(|line| !line.starts_with('$'));
    let expected = outputs.nth(round).expect("a line of output");
    assert_eq!(output.trim(), expected.trim(), "{}", site.web_log());
}

/// Starts the killed node again. New clients must find there what the old ones wrote during the failover.
#[track_caller]
fn assert_failback(site: &mut Site, web_server: &str) {
    site.start_node(1);
    site.start_web_server(web_server);
    assert_eq!(site.visit(), 0, "{}", site.web_log());
}

#[track_caller]
fn assert_no_session_is_lost(site: &mut Site, web_server: &str) {
    site.open(web_server);
    assert_rehearsal_round(site, 0);
    site.await_current();
    site.stop_node(1, Signal::KILL);
    assert_eq!(count_failures(site), [0, 0], "{}", site.web_log());
    assert_rehearsal_round(site, 1);
    assert_failback(site, web_server);
    assert_rehearsal_round(site, 2);
}

/// Restarts each node without its items. Users are active while it is down, so the clients give it up.
#[track_caller]
fn assert_rolling_restart_loses_no_session(site: &mut Site) {
    for index in 0..NODE_COUNT {
        site.stop_node(index, Signal::TERM);
        assert_eq!(site.visit(), 0, "node {index}: {}", site.web_log());
        site.start_node(index);
        // Nothing outside of a client shows when its retry delay has passed.
        std::thread::sleep(RESTART_PAUSE);
    }
    assert_eq!(site.visit(), 0, "{}", site.web_log());
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn rails_keeps_all_sessions_through_a_crash_and_a_rolling_restart() {
    let mut site = rails();
    assert_no_session_is_lost(&mut site, &puma());
    assert_rolling_restart_loses_no_session(&mut site);
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn rails_fails_over_with_tls_and_authentication() {
    let mut site = rails();
    // The blocks for TLS and the client certificate, which the nodes of this test demand from every client.
    secure(&site, &section(CLIENTS, "TLS in Rails")[..2]);
    site.edit_config("ssl-verify-mode 1", "ssl-verify-mode 2");
    // Peers are clients too.
    site.append(
        "/etc/larder/larderd.conf",
        "replication-cert /etc/larder/server.pem\nreplication-key /etc/larder/server.key\n",
    );
    assert_no_session_is_lost(&mut site, &puma());
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn django_under_wsgi_keeps_all_sessions_through_a_crash_and_a_rolling_restart() {
    let mut site = django();
    assert_no_session_is_lost(&mut site, &gunicorn());
    assert_rolling_restart_loses_no_session(&mut site);
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn django_under_asgi_keeps_all_sessions_through_a_crash() {
    assert_no_session_is_lost(&mut django(), &uvicorn());
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn django_with_auto_discovery_keeps_all_sessions_through_a_join_and_a_crash() {
    for web_server in [gunicorn(), uvicorn()] {
        let mut site = django();
        site.add_files(&recipe("With auto discovery"));
        // The first node is the endpoint, so its crash also shows that the last list stays in use.
        let endpoint = "CACHES['sessions']['LOCATION'] = '10.0.0.1:11211'\n";
        site.append("shop/settings.py", endpoint);
        site.edit("shop/settings.py", "interval\"] = 60", "interval\"] = 1");
        site.open(&web_server);
        assert_eq!(site.join_node(4), 0, "{}", site.web_log());
        assert_eq!(site.visit(), 0, "{}", site.web_log());
        site.await_current();
        site.stop_node(0, Signal::KILL);
        assert_eq!(count_failures(&mut site), [0, 0], "{}", site.web_log());
    }
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn django_fails_over_with_tls_and_authentication() {
    let mut site = django();
    secure(&site, &section(CLIENTS, "TLS in Django and Flask"));
    assert_no_session_is_lost(&mut site, &gunicorn());
    site.await_current();
    let login = section(TUTORIAL, "5. Require the passwords");
    let variables = command(&login, "export LARDER_USER").lines().next();
    let nodes = site.run(&format!(
        "{}\nlarder -s 10.0.0.1:11211 --tls-ca /etc/larder/ca.pem cluster nodes",
        variables.expect("a line")
    ));
    assert!(nodes.contains("current"), "{nodes}");
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn djangos_pymemcache_backend_logs_out_one_user_per_thread_under_wsgi() {
    let failures = kill_a_node(&mut django_with_pymemcache(), &gunicorn());
    let total: usize = failures.iter().sum();
    assert!((1..=GUNICORN_CLIENT_COUNT).contains(&total), "{failures:?}");
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn djangos_pylibmc_backend_logs_out_a_few_users_per_thread_under_wsgi() {
    let failures = kill_a_node(&mut django_with_pylibmc(), &gunicorn());
    let total: usize = failures.iter().sum();
    let expected = 1..=3 * GUNICORN_CLIENT_COUNT;
    assert!(expected.contains(&total), "{failures:?}");
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn djangos_own_backends_cannot_fail_over_under_asgi() {
    for mut site in [django_with_pymemcache(), django_with_pylibmc()] {
        let [first, _] = kill_a_node(&mut site, &uvicorn());
        assert!(first >= SESSIONS_OF_A_NODE_MIN, "{first}");
    }
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn php_with_a_persistent_id_fails_over_after_a_few_pages() {
    let mut site = php();
    // A client that retries the node in the middle of the test would fail again.
    site.edit("cache.php", "DEAD_TIMEOUT => 60", "DEAD_TIMEOUT => 3600");
    let [first, second] = kill_a_node(&mut site, &php_server());
    assert!(first <= 3 && second == 0, "{first}, {second}");
    assert_failback(&mut site, &php_server());
}

/// All pages of the node's users fail while it is down, and the sessions are back once it has recovered them.
#[track_caller]
fn assert_php_waits_for_the_node(site: &mut Site, web_server: &str) {
    let failures = kill_a_node(site, web_server);
    let has_failed_over = failures.iter().any(|&count| count < SESSIONS_OF_A_NODE_MIN);
    assert!(!has_failed_over, "{failures:?}");
    assert_failback(site, web_server);
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn php_without_a_persistent_id_cannot_fail_over() {
    let mut site = php();
    site.edit("cache.php", "new Memcached(\"shop\")", "new Memcached()");
    assert_php_waits_for_the_node(&mut site, &php_server());
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn the_session_handler_of_php_ini_cannot_fail_over_by_default() {
    let (mut site, web_server) = php_ini(&[]);
    assert_php_waits_for_the_node(&mut site, &web_server);
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn the_session_handler_of_php_ini_never_returns_to_a_node_that_it_has_removed() {
    let (mut site, web_server) = php_ini(&[
        "memcached.sess_persistent=1",
        "memcached.sess_remove_failed_servers=1",
        "memcached.sess_server_failure_limit=1",
    ]);
    site.open(&web_server);
    site.stop_node(1, Signal::KILL);
    // The failover works for a few seconds only. libmemcached then puts the dead node back on its hash ring, even in
    // the middle of a page, which can lose its write or leave its session locked. Disposable sessions take that hit.
    let has_stopped_failing_over =
        wait_until(|| site.visit_with_disposable_sessions() >= SESSIONS_OF_A_NODE_MIN);
    assert!(has_stopped_failing_over);
    assert!(site.visit() >= SESSIONS_OF_A_NODE_MIN);
    site.start_node(1);
    assert!(site.visit() >= SESSIONS_OF_A_NODE_MIN);
    site.start_web_server(&web_server);
    assert_eq!(site.visit(), 0, "{}", site.web_log());
}
