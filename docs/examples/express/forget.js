// Invalidates all keys with a prefix. The client has no method for that, so this calls the admin listener.
const fs = require("fs");

module.exports = async function forget(prefix) {
  const token = fs.readFileSync("/etc/larder/token", "utf8").trim();
  const url = `http://127.0.0.1:9150/api/v1/flush_prefix?prefix=${encodeURIComponent(prefix)}`;
  const headers = { Authorization: `Bearer ${token}` };
  const reply = await fetch(url, { method: "POST", headers, signal: AbortSignal.timeout(1000) });
  return reply.ok;
};
