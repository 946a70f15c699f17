"""Headless Chromium, controlled by the DevTools protocol over a pair of pipes.

Uses only the standard library. One browser serves many pages, each with its own browser context.
"""

import base64
import contextlib
import json
import os
import select
import shutil
import subprocess
import tempfile
import time

TIMEOUT_S = int(os.environ["LARDER_TEST_TIMEOUT_S"])


class Browser:
    """One browser."""

    def __init__(self):
        program = shutil.which("chromium")
        assert program, "no chromium: `make deps` installs it"
        self.folder = tempfile.TemporaryDirectory(prefix="larder-browser-")
        commands, self.commands = os.pipe()
        self.answers, answers = os.pipe()
        flags = [
            "--headless=new",
            "--remote-debugging-pipe",
            f"--user-data-dir={self.folder.name}",
            "--no-first-run",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-extensions",
            "--force-color-profile=srgb",
            "--hide-scrollbars",
        ]
        # The sandbox does not work as root in a container. The browser opens only pages of the tests.
        if os.geteuid() == 0:
            flags.append("--no-sandbox")

        def set_up():
            # Chromium reads from descriptor 3 and writes to 4. High numbers first, to avoid overwriting.
            low, high = os.dup2(commands, 20), os.dup2(answers, 21)
            os.dup2(low, 3)
            os.dup2(high, 4)

        self.process = subprocess.Popen(
            [program, *flags, "about:blank"],
            pass_fds=(3, 4),
            preexec_fn=set_up,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        os.close(commands)
        os.close(answers)
        self.last = 0
        self.input = b""
        self.events = []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with contextlib.suppress(Exception):
            self.call("Browser.close")
        try:
            self.process.wait(TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        with contextlib.suppress(OSError):
            self.folder.cleanup()

    def _send(self, method, session, **arguments):
        self.last += 1
        message = {"id": self.last, "method": method, "params": arguments}
        if session:
            message["sessionId"] = session
        os.write(self.commands, json.dumps(message).encode() + b"\0")
        return self.last

    def call(self, method, session=None, **arguments):
        """Calls a method and waits for the result. Events in between are stored."""
        number = self._send(method, session, **arguments)
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            answer = self._next(deadline)
            assert answer, f"{method}: no answer"
            if answer.get("id") == number:
                assert "error" not in answer, f"{method}: {answer['error']}"
                return answer["result"]

    def drain(self):
        """Reads all pending events."""
        while self._next(time.monotonic()):
            pass

    def _next(self, deadline):
        while b"\0" not in self.input:
            timeout = max(0, deadline - time.monotonic())
            if not select.select([self.answers], [], [], timeout)[0]:
                return None
            piece = os.read(self.answers, 1 << 20)
            assert piece, "the browser has ended"
            self.input += piece
        message, self.input = self.input.split(b"\0", 1)
        event = json.loads(message)
        if event.get("method") == "Fetch.requestPaused":
            # `Page.hold_password_dialogs` pauses all other requests too.
            self._send("Fetch.continueRequest", event["sessionId"], requestId=event["params"]["requestId"])
        elif "method" in event:
            self.events.append(event)
        return event

    def page(self, **settings):
        """A new page, see `Page`."""
        return Page(self, **settings)


class Page:
    """One page with its own browser context."""

    def __init__(self, browser, width=1280, height=900, scripts=True, dark=False):
        self.browser = browser
        self.context = browser.call("Target.createBrowserContext")["browserContextId"]
        target = browser.call(
            "Target.createTarget", url="about:blank", browserContextId=self.context
        )
        self.session = browser.call(
            "Target.attachToTarget", targetId=target["targetId"], flatten=True
        )["sessionId"]
        for domain in ("Page", "Runtime", "Log", "Network", "Audits"):
            self.call(f"{domain}.enable")
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=width < 600,
        )
        scheme = "dark" if dark else "light"
        self.call(
            "Emulation.setEmulatedMedia",
            features=[{"name": "prefers-color-scheme", "value": scheme}],
        )
        if not scripts:
            self.call("Emulation.setScriptExecutionDisabled", value=True)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.browser.call("Target.disposeBrowserContext", browserContextId=self.context)

    def call(self, method, **arguments):
        return self.browser.call(method, self.session, **arguments)

    def events(self, method):
        """All events of this page so far."""
        self.browser.drain()
        events = self.browser.events
        mine = [event for event in events if event.get("sessionId") == self.session]
        return [event["params"] for event in mine if event["method"] == method]

    def open(self, url):
        """Opens a URL and waits until it is loaded."""
        before = len(self.events("Page.loadEventFired"))
        self.call("Page.navigate", url=url)
        self.wait(lambda: len(self.events("Page.loadEventFired")) > before, f"{url} to load")

    def eval(self, expression):
        """Value of a JavaScript expression, also if scripts of the page are disabled. Awaits promises."""
        result = self.call(
            "Runtime.evaluate",
            expression=expression,
            returnByValue=True,
            awaitPromise=True,
            userGesture=True,
        )
        assert "exceptionDetails" not in result, result["exceptionDetails"]
        return result["result"].get("value")

    def await_true(self, expression):
        """Waits until an expression is true."""
        self.wait(lambda: self.eval(expression), expression)

    def wait(self, done, what):
        deadline = time.monotonic() + TIMEOUT_S
        while not done():
            assert time.monotonic() < deadline, f"timeout: {what}"
            time.sleep(0.05)

    def click_and_answer(self, selector, accept):
        """Clicks an element that opens a confirmation, answers it, and returns its question."""
        opened = "Page.javascriptDialogOpening"
        before = len(self.events(opened))
        self.eval(f"void setTimeout(() => document.querySelector({json.dumps(selector)}).click())")
        self.wait(lambda: len(self.events(opened)) > before, "a question")
        self.call("Page.handleJavaScriptDialog", accept=accept)
        return self.events(opened)[-1]["message"]

    def hold_password_dialogs(self):
        """Keeps password dialogs open, as events `Fetch.authRequired`. By default they are cancelled."""
        self.call("Fetch.enable", handleAuthRequests=True)

    def reload_with_password(self, password):
        """Reloads the page, and answers its password dialog. Needs `hold_password_dialogs`."""
        dialogs, loads = len(self.events("Fetch.authRequired")), len(self.events("Page.loadEventFired"))
        self.eval("void setTimeout(() => location.reload())")
        self.wait(lambda: len(self.events("Fetch.authRequired")) > dialogs, "a password dialog")
        answer = {"response": "ProvideCredentials", "username": "operator", "password": password}
        request = self.events("Fetch.authRequired")[-1]["requestId"]
        self.call("Fetch.continueWithAuth", requestId=request, authChallengeResponse=answer)
        self.wait(lambda: len(self.events("Page.loadEventFired")) > loads, "the page to load")

    def text(self, selector):
        """The text of an element."""
        return self.eval(f"document.querySelector({json.dumps(selector)}).textContent")

    def press(self, key, code=0, text=""):
        """Presses and releases a key."""
        for kind in ("keyDown", "keyUp"):
            self.call(
                "Input.dispatchKeyEvent",
                type=kind,
                key=key,
                code=key,
                windowsVirtualKeyCode=code,
                **({"text": text} if kind == "keyDown" and text else {}),
            )

    def screenshot(self, file):
        """Writes a PNG file."""
        data = self.call("Page.captureScreenshot", format="png")["data"]
        with open(file, "wb") as out:
            out.write(base64.b64decode(data))

    def complaints(self):
        """Errors, warnings and policy violations that the browser reported."""
        console = [
            event
            for event in self.events("Runtime.consoleAPICalled")
            if event["type"] in ("error", "warning", "assert")
        ]
        entries = [event["entry"] for event in self.events("Log.entryAdded")]
        entries = [entry for entry in entries if entry["level"] in ("error", "warning")]
        issues = [event["issue"] for event in self.events("Audits.issueAdded")]
        thrown = self.events("Runtime.exceptionThrown")
        return [*console, *entries, *issues, *thrown]
