//! Runs the examples of the readme and the guides, and the applications in `docs/examples`.
//!
//! The applications install packages, so only `make test-frameworks` runs them. `docs/development/testing.md` describes
//! how the examples are written.

mod backups;
mod beside_memcached;
mod failover;
mod migration;
mod pair;
mod security;
mod site;

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::admin::admin_address;
use crate::support::cli::{LARDER, larder_json};
use crate::support::code_block::{CodeBlock, code_blocks};
use crate::support::server::free_port;
use crate::support::third_party::{needs, python, root, run};
use crate::support::{Server, path_text, text_file};
use site::section;

/// The page with the commands that run each example application.
const EXAMPLES: &str = "docs/examples/README.md";

/// Stops the applications at the end, and waits in `curl` until they listen.
const HARNESS: &str = r#"
set -e
trap 'trap "" TERM; kill 0; wait' EXIT
curl() {
  command curl --retry 1000 --retry-delay 1 --retry-connrefused --retry-max-time "$LARDER_TEST_TIMEOUT_S" "$@"
}
"#;

/// Longest time for a page while larderd hangs, in seconds. It should be one, and tests run on busy machines.
const HANGING_PAGE_S: u32 = 4;

/// A shell for `script`, in which `larder` is the client under test and connects to `server`.
fn shell_for(server: &Server, script: &str) -> Command {
    let programs = Path::new(LARDER).parent().expect("a directory").display();
    let path = std::env::var("PATH").unwrap_or_default();
    let mut shell = Command::new("sh");
    shell.args(["-c", script]);
    shell.env("PATH", format!("{programs}:{path}"));
    // For `sort`.
    shell.env("LC_ALL", "C.UTF-8");
    shell.env("LARDER_SERVER", server.address().to_string());
    shell
}

/// The text of a file in `docs/examples`.
#[track_caller]
fn example(path: &str) -> String {
    std::fs::read_to_string(root().join("docs/examples").join(path)).expect(path)
}

/// The paths of all files below a directory.
fn files_below(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("a file").path();
        if path.is_dir() {
            files.extend(files_below(&path));
        } else {
            files.push(path);
        }
    }
    files
}

/// Copies an application of `docs/examples` into `directory`, and passes the text of each file through `localize`.
fn copy_application(name: &str, directory: &Path, localize: impl Fn(&str) -> String) {
    let source = root().join("docs/examples").join(name);
    for file in files_below(&source) {
        let target = directory.join(file.strip_prefix(&source).expect("a file of the example"));
        let text = std::fs::read_to_string(&file).expect("text");
        std::fs::create_dir_all(target.parent().expect("a parent")).expect("a directory");
        std::fs::write(target, localize(&text)).expect("a file");
    }
}

/// Runs the `sh` blocks in one shell, in a copy of the application, and compares their output with the `text` blocks
/// after them. The ports of cache (11211), its admin listener (9150) and application (8000) are replaced. At the end,
/// larderd hangs: the page must still be there soon.
#[track_caller]
fn run_application(name: &str, blocks: &[CodeBlock], preparation: &str) {
    let token = text_file("0123456789abcdef\n");
    let token = path_text(token.path());
    let server = Server::start(&["-v", "--admin=127.0.0.1:0", "--admin-token-file", token]);
    let admin_port = admin_address(&server).port().to_string();
    let folder = tempfile::tempdir().expect("a folder");
    let (cache_port, port) = (server.address().port().to_string(), free_port().to_string());
    let localize = |text: &str| {
        text.replace("11211", &cache_port)
            .replace("8000", &port)
            .replace("9150", &admin_port)
            .replace("/etc/larder/token", token)
    };
    copy_application(name, folder.path(), localize);
    let mut script = format!("{HARNESS}{preparation}\n");
    for (index, block) in blocks.iter().enumerate() {
        if block.language == "sh" {
            script += &format!("{{\n{}}} > output.{index}\n", block.text);
        }
    }
    let mut lines = blocks.iter().flat_map(|block| block.text.lines());
    let request = lines.rfind(|line| line.starts_with("curl "));
    script += &format!(
        "kill -STOP {}\ncommand {} --max-time {HANGING_PAGE_S}\n",
        server.pid(),
        request.expect("a request")
    );
    let mut shell = shell_for(&server, &localize(&script));
    shell.current_dir(folder.path());
    // `kill 0` ends this group.
    let (code, text) = run(shell.process_group(0), "");
    assert_eq!(code, Some(0), "{name}: {text}");
    let mut compared = 0;
    for (index, block) in blocks.iter().enumerate().skip(1) {
        if block.language == "text" {
            let output = folder.path().join(format!("output.{}", index - 1));
            let output = std::fs::read_to_string(output).expect("the output of the block before");
            assert_eq!(output.trim_end(), block.text.trim_end(), "{name}: {text}");
            compared += 1;
        }
    }
    assert!(compared > 0, "{name} shows no output");
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn the_django_example_works() {
    run_application("django", &section(EXAMPLES, "Django"), "");
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn the_flask_example_works() {
    run_application("flask", &section(EXAMPLES, "Flask"), "");
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn the_express_example_works() {
    run_application("express", &section(EXAMPLES, "Express"), "");
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn the_php_example_works() {
    run_application("php", &section(EXAMPLES, "PHP"), "");
}

/// Makes bundler use the gems of Debian.
const LOCAL_GEMS: &str = "
bundle() { if [ \"$1\" = install ]; then set -- install --local; fi; command bundle \"$@\"; }
";

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn the_rails_example_works() {
    run_application("rails", &section(EXAMPLES, "Rails"), LOCAL_GEMS);
}

/// A guide shows only some lines of an application, which are tested as part of it.
#[test]
fn excerpts_in_the_guides_match_their_examples() {
    let mut seen = 0;
    for page in pages() {
        for block in code_blocks(path_text(&page)) {
            let Some(path) = &block.example else {
                continue;
            };
            let source = example(path);
            let mut lines = source.lines().map(str::trim);
            for line in block.text.lines().map(str::trim) {
                let is_found = lines.any(|other| other == line);
                assert!(is_found, "{}: {path} lacks {line}", page.display());
            }
            seen += 1;
        }
    }
    assert!(seen >= 5, "{seen} excerpts");
}

/// All pages of the manual.
fn pages() -> Vec<PathBuf> {
    let mut pages = files_below(&root().join("docs"));
    pages.retain(|page| page.extension().is_some_and(|kind| kind == "md"));
    pages
}

/// Runs the Python examples of a page and compares their results with the comments after them.
#[track_caller]
fn run_python_examples(page: &str) {
    run_python_examples_with(page, &Server::start(&[]), &[]);
}

/// `server` stands for the one on port 11211.
#[track_caller]
fn run_python_examples_with(page: &str, server: &Server, environment: &[(&str, &str)]) {
    let mut blocks = code_blocks(page);
    blocks.retain(|block| block.language == "python");
    let source: String = blocks.into_iter().map(|block| block.text).collect();
    let source = source.replace("11211", &server.address().port().to_string());
    let mut python = python();
    python.arg(root().join("tests/clients/examples.py"));
    python
        .env_remove("LARDER_SERVER")
        .envs(environment.iter().copied());
    let (code, text) = run(&mut python, &source);
    assert!(
        code == Some(0) && !text.contains("results: 0"),
        "{page}: {text}"
    );
}

#[test]
fn the_patterns_work() {
    needs!("pymemcache");
    let server = Server::start(&[]);
    let source =
        example("python/patterns.py").replace("11211", &server.address().port().to_string());
    let (code, output) = run(&mut python(), &source);
    assert_eq!((code, output.trim_end()), (Some(0), "All patterns work."));
}

#[test]
fn the_invalidation_guide_works() {
    needs!("pymemcache");
    run_python_examples("docs/stampedes-and-invalidation.md");
}

#[test]
fn the_cache_stampede_guide_works() {
    let blocks = code_blocks("docs/stampedes-and-invalidation.md");
    let block = |language: &str| {
        let block = blocks.iter().find(|block| block.language == language);
        &block.expect("a block in this language").text
    };
    let config = text_file(block("conf"));
    let server = Server::start(&["--config", path_text(config.path())]);
    let (code, output) = run(&mut shell_for(&server, block("sh")), "");
    assert_eq!(code, Some(0), "{output}");
    assert_eq!(output.trim_end(), block("text").trim_end());
}

#[test]
fn the_first_steps_of_the_readme_work() {
    let blocks = code_blocks("README.md");
    let conversation = blocks.iter().find(|block| block.text.starts_with("> set "));
    let lines = conversation.expect("a conversation").text.lines();
    let (sent, received): (Vec<_>, Vec<_>) = lines.partition(|line| line.starts_with("> "));
    let crlf = |lines: Vec<&str>| {
        lines
            .into_iter()
            .map(|line| format!("{line}\r\n"))
            .collect()
    };
    let requests: String = crlf(sent.into_iter().map(|line| &line[2..]).collect());
    let replies: String = crlf(received);
    let server = Server::start(&[]);
    server.connect().ask(requests, replies);
}

#[test]
fn the_load_test_of_the_readme_has_a_limited_rate_and_finds_its_keys() {
    let readme = std::fs::read_to_string(root().join("README.md")).expect("text");
    let command = readme.split('`').find(|it| it.starts_with("larder bench"));
    let words = command.expect("a load test").split(' ').skip(1);
    let words: Vec<&str> = words.chain(["--duration", "0.2"]).collect();
    let server = Server::start(&[]);
    let report = larder_json(&server.address().to_string(), &words);
    assert_eq!(report["misses"], 0, "{report}");
    assert!(report["schedule"].is_object(), "{report}");
}

#[test]
fn the_python_examples_of_the_first_pages_work() {
    needs!("pymemcache");
    run_python_examples("README.md");
    run_python_examples("docs/getting-started.md");
}

/// larderd does not start as root without an account.
#[test]
fn commands_with_a_root_prompt_select_an_account() {
    const AS_LARDER: &str = "runuser -u larder -- ";
    let mut seen = 0;
    for page in pages() {
        for line in std::fs::read_to_string(&page).expect("text").lines() {
            let command = line.trim_start().strip_prefix("# ");
            let Some((launcher @ ("" | AS_LARDER), options)) =
                command.and_then(|command| command.split_once("larderd "))
            else {
                continue;
            };
            let has_account = launcher == AS_LARDER
                || options.starts_with("-u ")
                || options.starts_with("--config ");
            let starts_no_server = options.starts_with("--hash-password ");
            assert!(
                has_account || starts_no_server,
                "{}: {line}",
                page.display()
            );
            seen += 1;
        }
    }
    assert!(seen > 3);
}
