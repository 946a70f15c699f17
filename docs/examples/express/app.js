// An Express application that keeps its cache and its sessions in larder.
const express = require("express");
const session = require("express-session");
const memjs = require("memjs");

// Time out after 0.3 seconds. By default, memjs makes two attempts of 0.5 seconds, with a pause between them.
const client = memjs.Client.create("127.0.0.1:11211", { timeout: 0.3, retries: 1, retry_delay: 0 });

// Treat a timeout or a connection error as a miss.
const read = (key) => client.get(key).then(({ value }) => JSON.parse(value), () => null);
const write = (key, value, seconds) =>
  client.set(key, JSON.stringify(value), { expires: seconds }).catch(() => false);

async function cached(key, seconds, compute) {
  let value = await read(key);
  if (value === null) {
    value = await compute();
    await write(key, value, seconds);
  }
  return value;
}

class SessionStore extends session.Store {
  get(id, done) {
    // After an error, use an empty session and never save it, so that the stored session is not overwritten.
    const unread = { cookie: {}, isUnread: true };
    client.get(`session:${id}`)
      .then(({ value }) => JSON.parse(value))
      .catch(() => unread)
      .then((data) => done(null, data));
  }
  set(id, data, done) {
    if (data.isUnread) return done();
    write(`session:${id}`, data, 86400).then(() => done());
  }
  touch(id, data, done) {
    this.set(id, data, done);
  }
  destroy(id, done) {
    client.delete(`session:${id}`).then(() => done(), done);
  }
}

const app = express();
const store = new SessionStore();
app.use(session({ store, secret: "change me", resave: false, saveUninitialized: false }));

app.get("/visits", async (request, response) => {
  const greeting = await cached("shop:greeting", 3600, async () => "Visit");
  request.session.visits = (request.session.visits ?? 0) + 1;
  response.send(`${greeting} ${request.session.visits}\n`);
});

app.listen(8000);
