//! Follows the fixes of `larder doctor` to the letter: the items must survive as promised, and the diagnosis must end
//! under the load that caused it. `cases.rs` has the table. A memory file stands in for `keep-memory`.

mod cases;

use rustix::process::Signal;
use serde_json::Value;

use super::Site;
use crate::acl::log_in;
use crate::support::cli::larder_ok;
use crate::support::process::wait_until;
use crate::support::server::free_port;
use crate::support::{Authority, Client, path_text, replace_file};

/// Rounds of ten seconds within which a diagnosis must appear, and must end.
const ROUNDS_MAX: usize = 40;

const USERS: &str = "op:secret\n";
const LOGIN: &[(&str, &str)] = &[("LARDER_USER", "op"), ("LARDER_PASSWORD", "secret")];

struct Case {
    /// Lines of the configuration file, separated by `; `.
    options: &'static str,
    /// Runs once after the first start.
    prepare: fn(&mut Client),
    /// Ten seconds of the application.
    load: fn(&mut Trial),
    /// Words of the fix.
    fix: &'static str,
    action: Action,
}

enum Action {
    /// Replaces the options. `NUMBER` is the number after the words of the fix.
    Configure(&'static str),
    Larder(&'static str),
    /// Replaces the rules in the users file, and reloads.
    Permit(&'static str),
}

struct Files {
    folder: tempfile::TempDir,
    authority: Authority,
}

impl Files {
    /// Writes the configuration file. Returns the options that must be on the command line to override the site's.
    fn configure(&self, options: &str) -> Vec<String> {
        let folder = path_text(self.folder.path());
        let cores = std::fs::read_to_string("/proc/stat")
            .expect("a file")
            .matches("\ncpu")
            .count();
        let options = format!("-e DIR/memory; {options}")
            .replace("TOO_MANY", &(2 * cores + 1).to_string())
            .replace("PORT", &free_port().to_string())
            .replace("TLS_FILES", &self.authority.words())
            .replace("DIR", folder);
        let mut flags = vec![format!("--config={folder}/larderd.conf")];
        let mut file = String::new();
        let mut rules = String::new();
        for line in options.split("; ") {
            match line.split(' ').next() {
                Some("-l" | "-U") => flags.push(line.replace(' ', "")),
                Some("user") => rules += line,
                _ => file += &format!("{line}\n"),
            }
        }
        std::fs::write(self.folder.path().join("larderd.conf"), file).expect("a file");
        self.permit(&rules);
        flags
    }

    fn permit(&self, rules: &str) {
        let users = match rules {
            "" => format!("{USERS}app:secret\n"),
            _ => format!("{USERS}app:secret\nuser op +@all\n{rules}\n"),
        };
        replace_file(self.folder.path().join("users"), users);
    }
}

struct Trial {
    site: Site,
    /// Connections that the load keeps open.
    held: Vec<Client>,
    round: usize,
}

impl Trial {
    fn start(files: &Files, options: &str) -> Self {
        let flags = files.configure(options);
        let mut site = Site::start(&flags.iter().map(String::as_str).collect::<Vec<_>>());
        if options.contains("-Y") {
            site.login = LOGIN;
            log_in(&mut site.client, "op", "secret");
        }
        Self {
            site,
            held: Vec::new(),
            round: 0,
        }
    }

    /// Runs a round of the load, and returns the findings that have the fix.
    fn run(&mut self, case: &Case) -> Vec<Value> {
        (case.load)(self);
        self.round += 1;
        self.site.pass_ten_seconds();
        let output = self.site.doctor(&["--json"]);
        let json: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let findings = json["findings"].as_array().expect("findings").iter();
        findings
            .filter(|it| fix_of(it).contains(case.fix))
            .cloned()
            .collect()
    }

    fn reload(&self) {
        self.site.server.signal(Signal::HUP);
        assert!(wait_until(|| self
            .site
            .server
            .log()
            .contains("settings reloaded")));
    }

    fn reconfigure(&mut self, files: &Files, options: &str, fix: &str) {
        if fix.ends_with("`systemctl reload larderd`, which keeps all items") {
            files.configure(options);
            return self.reload();
        }
        let protection = if options.contains("--snapshot") {
            "--snapshot"
        } else {
            "keep-memory"
        };
        let promise = format!(
            "needs a restart, which keeps the items with {protection}, but otherwise empties the cache"
        );
        assert!(fix.ends_with(&promise), "{fix}");
        self.site.server.signal(Signal::TERM);
        assert!(self.site.server.await_exit().success());
        *self = Self::start(files, options);
    }

    #[track_caller]
    fn fail(&self, what: &str) -> ! {
        panic!(
            "{what}:\n{}",
            String::from_utf8_lossy(&self.site.doctor(&[]).stdout)
        )
    }
}

fn fix_of(finding: &Value) -> &str {
    finding["advice"].as_str().expect("a fix")
}

fn follow(case: &Case) {
    let files = Files {
        folder: tempfile::tempdir().expect("a directory"),
        authority: Authority::new(),
    };
    let mut trial = Trial::start(&files, case.options);
    let store_witness =
        |trial: &mut Trial| trial.site.client.ask("ms witness 1\r\nx\r\n", "HD\r\n");
    store_witness(&mut trial);
    (case.prepare)(&mut trial.site.client);
    let found = (0..ROUNDS_MAX).find_map(|_| trial.run(case).into_iter().next());
    let found = found.unwrap_or_else(|| trial.fail("the fix was not given"));
    let rounds = trial.round;
    store_witness(&mut trial);
    let fix = fix_of(&found);
    match case.action {
        Action::Configure(options) => {
            let (_, rest) = fix.split_once(case.fix).expect("the words");
            let number = rest
                .split([' ', ';', ','])
                .find(|word| word.parse::<f64>().is_ok());
            trial.reconfigure(
                &files,
                &options.replace("NUMBER", number.unwrap_or_default()),
                fix,
            );
        }
        Action::Larder(words) => {
            let address = trial.site.server.address().to_string();
            larder_ok(&address, &words.split(' ').collect::<Vec<_>>());
            trial.site.client = trial.site.server.connect();
        }
        Action::Permit(rules) => {
            files.permit(rules);
            trial.reload();
        }
    }
    let witness = trial.site.client.command("mg witness");
    assert_eq!(witness, "HD", "{fix}\n{}", trial.site.server.log());
    // What happened before the fix leaves the windows, and the load runs for longer than it took to be diagnosed.
    trial.site.client.ask(
        "debugtime p\r\ndebugtime +1\r\ndebugtime +400\r\n",
        "OK\r\n".repeat(3),
    );
    let is_same = |it: &Value| {
        ["subject", "severity"]
            .iter()
            .all(|name| it[name] == found[name])
    };
    if !(0..ROUNDS_MAX).any(|round| !trial.run(case).iter().any(is_same) && round >= rounds) {
        trial.fail("the diagnosis remains");
    }
}
