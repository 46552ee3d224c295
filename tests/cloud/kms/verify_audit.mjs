// A second opinion on the audit trail: written from RFC 6962, RFC 8032 and C2SP's signed-note alone, in another language,
// sharing nothing with the code that it judges. Prints one JSON line; exit code 1 where something is wrong.
//
//   node verify_audit.mjs KEY LINKS.jsonl NOTES.txt
import { createHash, createPublicKey, verify } from "node:crypto";
import { readFileSync } from "node:fs";

const sha256 = (...parts) => parts.reduce((hash, part) => hash.update(part), createHash("sha256")).digest();
const leafHash = (record) => sha256(Buffer.of(0), Buffer.from(record, "utf8"));
const nodeHash = (left, right) => sha256(Buffer.of(1), left, right);
const fail = (reason) => {
  console.log(JSON.stringify({ ok: false, reason }));
  process.exit(1);
};

function root(leaves) {
  if (leaves.length === 1) return leaves[0];
  let split = 1;
  while (split * 2 < leaves.length) split *= 2;
  return nodeHash(root(leaves.slice(0, split)), root(leaves.slice(split)));
}

function verifier(text) {
  const [, name, hash, data] = /^([^\s+]+)\+([0-9a-f]{8})\+(\S+)$/.exec(text.trim()) ?? fail("key");
  const key = Buffer.from(data, "base64");
  if (key.length !== 33 || key[0] !== 1) fail("key");
  if (sha256(`${name}\n`, key).subarray(0, 4).toString("hex") !== hash) fail("key hash");
  const der = Buffer.concat([Buffer.from("302a300506032b6570032100", "hex"), key.subarray(1)]);
  return { name, hash, key: createPublicKey({ key: der, format: "der", type: "spki" }) };
}

function checkpoint(note, by) {
  const end = note.lastIndexOf("\n\n");
  const text = note.slice(0, end + 1);
  for (const line of note.slice(end + 2).split("\n").filter(Boolean)) {
    const [dash, name, data] = line.split(" ");
    const bytes = Buffer.from(data ?? "", "base64");
    if (dash !== "\u2014" || name !== by.name || bytes.subarray(0, 4).toString("hex") !== by.hash) continue;
    if (!verify(null, Buffer.from(text), by.key, bytes.subarray(4))) fail("signature");
    const [origin, size, hash] = text.split("\n");
    return { chain: origin.slice(by.name.length + 1), size: BigInt(size), root: Buffer.from(hash, "base64") };
  }
  return fail("signer");
}

const notesOf = (path) =>
  readFileSync(path, "utf8").split(/(?<=\n\u2014 [^\n]*\n)\n*(?!\u2014 )/).filter((note) => note.trim());

const [, , keyFile, file, notesFile] = process.argv;
const by = verifier(readFileSync(keyFile, "utf8"));
const chains = new Map();
for (const line of readFileSync(file, "utf8").split("\n").filter(Boolean)) {
  const { chain, event_name, error_code, record } = JSON.parse(line);
  const links = chains.get(chain) ?? chains.set(chain, []).get(chain);
  const parsed = JSON.parse(record);
  links.push(leafHash(record));
  if (parsed.eventName !== event_name || (parsed.errorCode ?? "") !== error_code) fail(`changed: ${chain} ${links.length}`);
}
const notes = notesOf(notesFile).map((note) => checkpoint(note, by));
for (const { chain, size, root: signed } of notes) {
  const leaves = (chains.get(chain) ?? []).slice(0, Number(size));
  if (BigInt(leaves.length) !== size) fail(`missing: ${chain} ${size}`);
  if (!root(leaves).equals(signed)) fail(`rewritten: ${chain} ${size}`);
}
console.log(JSON.stringify({ ok: true, chains: chains.size, checkpoints: notes.length }));
