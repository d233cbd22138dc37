import { type ChildProcess, execFile, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { type AddressInfo, connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { promisify } from "node:util";

export const ADMIN = { user: "admin", password: "correct horse battery" };
export const ADMIN_AUTHORIZATION = `Basic ${btoa(`${ADMIN.user}:${ADMIN.password}`)}`;

/** Makes a server accept sites and other leaf nodes. */
export const HUB_CONFIG = `
[leafnode]
listen = ["127.0.0.1:0"]
`;

export const ROOT = join(import.meta.dirname, "../../..");
export const PYTHON = join(ROOT, ".venv/bin/python");
const BINARY = process.env.ROBUST_SERVER_BIN ?? join(ROOT, "bin/robust-server");
/** With `CONSOLE_DIST`, the servers read the console's files from that directory instead of their executable. */
const CONSOLE_FILES = process.env.CONSOLE_DIST
  ? { ROBUST_SERVER_HTTP_CONSOLE_DIR: resolve(process.env.CONSOLE_DIST) }
  : {};

const run = async (program: string, args: string[]) => (await promisify(execFile)(program, args)).stdout;

/**
 * Leaves a connection of this port in the state TIME_WAIT. For a minute, the system does not assign the port to another
 * socket, but a server can listen on it. For 0, the system chooses the port, which is returned.
 */
export async function reservePort(wanted: number) {
  const listener = createServer((socket) =>
    socket
      .on("error", () => {})
      .resume()
      .end(),
  ).listen(wanted, "127.0.0.1");
  await once(listener, "listening");
  const { port } = listener.address() as AddressInfo;
  await once(connect(port, "127.0.0.1").resume(), "close");
  listener.close();
  return port;
}

/** A real server on free ports, with the client programs that a test starts against it. */
export class Server {
  private readonly directory = mkdtempSync(join(tmpdir(), "robust-console-"));
  private readonly data = join(this.directory, "data");
  private readonly processes: ChildProcess[] = [];
  private ports: Record<string, number> = {};
  /** Text that is appended to the configuration file. */
  moreConfig = "";

  get url() {
    return `http://127.0.0.1:${this.ports.http}`;
  }

  createAdmin() {
    execFileSync(BINARY, ["init", "--data-dir", this.data, "--password-stdin"], { input: ADMIN.password });
  }

  /** Starts the server. After `stop`, it starts on the same ports. */
  async start(environment: Record<string, string> = {}) {
    const log = await this.launchServer(this.data, this.portOptions(), this.moreConfig, environment);
    // The management port is fixed and optional, so a restart does not need it.
    const listeners = [...log.matchAll(/listening (?!management )(\w+) \S+:(\d+)/g)];
    this.ports = Object.fromEntries(listeners.map(([, protocol, port]) => [protocol, Number(port)]));
  }

  /** The address at which sites reach this server, which needs `HUB_CONFIG`. */
  get hubAddress() {
    return `nats-leaf://127.0.0.1:${this.ports.leafnode}`;
  }

  /** Starts a second server with this configuration. Returns a function that publishes there. */
  async startOther(name: string, config: string) {
    const log = await this.launchServer(join(this.directory, name), [], config);
    const port = /listening mqtt \S+:(\d+)/.exec(log)?.[1] ?? "";
    return (topic: string, payload: string) =>
      run("mosquitto_pub", ["-h", "127.0.0.1", "-p", port, "-q", "1", "-t", topic, "-m", payload]);
  }

  /** Starts a second server as a site of this one. */
  async startSite(name: string) {
    const headers = { Authorization: ADMIN_AUTHORIZATION, "Content-Type": "application/json" };
    const user = {
      [name]: { grants: [`allow publish subject sites/${name}/**`] },
      [`${name}/password`]: { password: ADMIN.password },
    };
    for (const [path, body] of Object.entries(user)) {
      const response = await fetch(`${this.url}/api/v1/users/${path}`, {
        method: "PUT",
        headers,
        body: JSON.stringify(body),
      });
      if (!response.ok) throw new Error(`cannot create the user of the site ${name}: ${await response.text()}`);
    }
    const sync = `[sync]
hub = "${this.hubAddress}"
site = "${name}"
up = ["store/#"]

[leafnode]
password = "${ADMIN.password}"
`;
    await this.startOther(name, sync);
  }

  /** Stops the server and its clients, and keeps the ports free for the next `start`. */
  async stop() {
    await this.killProcesses();
    await Promise.all(Object.values(this.ports).map(reservePort));
  }

  /** Shuts the server down as an operator does, and starts it again. */
  async restart() {
    await this.killProcesses("SIGTERM");
    await this.stop();
    await this.start();
  }

  private async killProcesses(signal: NodeJS.Signals = "SIGKILL") {
    for (const child of this.processes.splice(0).reverse()) {
      if (child.kill(signal)) await once(child, "exit");
    }
  }

  /** Changes a byte of this text in the data files of a stopped server. */
  corrupt(text: string) {
    for (const entry of readdirSync(this.data, { withFileTypes: true }).filter((entry) => entry.isFile())) {
      const path = join(this.data, entry.name);
      const bytes = readFileSync(path);
      const at = bytes.indexOf(text);
      if (at >= 0) writeFileSync(path, bytes.fill(0, at, at + 1));
    }
  }

  async dispose() {
    await this.killProcesses();
    rmSync(this.directory, { recursive: true });
  }

  /** Fills the server with sample data, and keeps clients of all protocols busy until `stop`. */
  async startDemo() {
    const script = join(import.meta.dirname, "demo.py");
    const ports = this.portOptions(["leafnode", "rocketmq_remoting"]);
    await this.launch(PYTHON, [script, "--password", ADMIN.password, ...ports], /The demo is running/);
  }

  /** Keeps a client of each protocol stuck until `stop`. Returns the names of the clients by consumer. */
  async startStuckClients(): Promise<Record<string, string>> {
    const [ready, environment] = [/Stuck: (.*)\n/, { PYTHONPATH: join(ROOT, "tests/interop") }];
    const output = await this.launch(PYTHON, ["-m", "harness.stuck", ...this.portOptions()], ready, environment);
    return JSON.parse(ready.exec(output)?.[1] ?? "");
  }

  /** Lets five devices make a mistake each, and then lets a fleet of this size connect. */
  async runDevices(fleet: number) {
    const args = ["-m", "harness.devices", ...[this.ports.mqtt, this.ports.http, fleet].map(String), ADMIN.password];
    await this.launch(PYTHON, args, /The devices have finished/, { PYTHONPATH: join(ROOT, "tests/interop") });
  }

  publish(topic: string, payload: string, ...options: string[]) {
    return run("mosquitto_pub", [...this.mqttOptions(), "-t", topic, "-m", payload, ...options]);
  }

  /** Connects an MQTT client with a persistent session, and returns once it has subscribed. */
  async subscribe(client: string, filter: string) {
    const subscriber = ["mosquitto_sub", ...this.mqttOptions(), "-d", "-c", "-i", client, "-t", filter];
    await this.launch("stdbuf", ["-oL", ...subscriber], /received SUBACK/);
  }

  /** Reads a topic to its end as a member of a Kafka consumer group, commits, and returns the payloads. */
  async consume(group: string, topic: string) {
    const settings = ["-X", "auto.offset.reset=earliest", "-X", "fetch.wait.max.ms=50"];
    const output = await run("kcat", [
      "-b",
      `127.0.0.1:${this.ports.kafka}`,
      ...settings,
      "-q",
      "-e",
      "-G",
      group,
      topic,
    ]);
    return output.split("\n").filter(Boolean);
  }

  /** Leaves a Kafka transaction open, with one record in the topic that has the name of its id. */
  async openTransaction(id: string) {
    const script = `import confluent_kafka, os
producer = confluent_kafka.Producer({"bootstrap.servers": "127.0.0.1:${this.ports.kafka}", "transactional.id": "${id}"})
producer.init_transactions()
producer.begin_transaction()
producer.produce("${id}", "open")
os._exit(producer.flush())`;
    await run(PYTHON, ["-c", script]);
  }

  /** Publishes an AMQP message that is not mandatory. */
  async publishToExchange(exchange: string, key: string) {
    const script = `import pika
channel = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", ${this.ports.amqp})).channel()
channel.confirm_delivery()
channel.basic_publish("${exchange}", "${key}", b"")`;
    await run(PYTHON, ["-c", script]);
  }

  /** Creates 1,000 streams, 100,000 dead letters and some unroutable messages. */
  async fill() {
    const ports = [this.ports.kafka, this.ports.amqp].map(String);
    await run(PYTHON, [join(import.meta.dirname, "fill.py"), ...ports]);
  }

  /** Sends a NATS request, and returns its JSON reply. */
  async natsRequest(subject: string, request: object) {
    const body = JSON.stringify(request);
    const socket = connect(Number(this.ports.nats), "127.0.0.1");
    socket.write(`CONNECT {"verbose":false}\r\nSUB _INBOX.test 1\r\n`);
    socket.write(`PUB ${subject} _INBOX.test ${body.length}\r\n${body}\r\n`);

    let received = "";
    for await (const chunk of socket) {
      received += chunk;
      const reply = /MSG _INBOX\.test.*\r\n(.*)\r\n/.exec(received)?.[1];
      if (reply) return JSON.parse(reply);
    }
  }

  /** Creates a durable JetStream consumer. */
  async createConsumer(stream: string, name: string) {
    const request = { stream_name: stream, config: { durable_name: name, ack_policy: "explicit" } };
    await this.natsRequest(`$JS.API.CONSUMER.CREATE.${stream}.${name}`, request);
  }

  private async launchServer(data: string, portOptions: string[], moreConfig: string, environment = {}) {
    const config = `${data}.toml`;
    const renderer = join(ROOT, "tests/interop/harness/config.py");
    writeFileSync(config, (await run(PYTHON, [renderer, "--data", data, ...portOptions])) + moreConfig);
    return this.launch(BINARY, ["start", "--config", config], / ready in /, { ...CONSOLE_FILES, ...environment });
  }

  private mqttOptions() {
    return ["-h", "127.0.0.1", "-p", String(this.ports.mqtt), "-q", "1"];
  }

  private portOptions(omitted = ["leafnode"]) {
    const ports = Object.entries(this.ports).filter(([protocol]) => !omitted.includes(protocol));
    return ports.flatMap(([protocol, port]) => [`--${protocol}`, String(port)]);
  }

  /** Starts a program and returns its output up to the moment at which the output matches `ready`. */
  private launch(program: string, args: string[], ready: RegExp, environment = {}): Promise<string> {
    const child = spawn(program, args, { cwd: this.directory, env: { ...process.env, ...environment } });
    this.processes.push(child);
    return new Promise((resolve, reject) => {
      let output = "";
      const collect = (chunk: Buffer) => {
        output += chunk;
        if (ready.test(output)) resolve(output);
      };
      child.stdout.on("data", collect);
      child.stderr.on("data", collect);
      child.on("error", reject);
      child.on("close", (status) => reject(new Error(`${program} ended with status ${status}:\n${output}`)));
    });
  }
}
