// Writes a call for a POSIX shell and for Python. The code reads the key from the environment.
import { fileName, isEvents, isLines, isMsgpack, isText } from "../values/media";
import { jsonLeaf, write } from "../values/value";
import { filesIn, type Body, type Call } from "./call";

export interface Usage {
  hasKey: boolean;
  responseType: string;
  /** The URL of a job without its ID, if the call submits one. */
  jobsUrl?: string;
}

const CURL_KEY = '-H "authorization: Bearer $API_KEY"';
const PYTHON_KEY = '"authorization": "Bearer " + os.environ["API_KEY"]';
const INDENT = "    ";
const CONSTANTS = new Map<unknown, string>([
  [null, "None"],
  [true, "True"],
  [false, "False"],
]);

const quote = (word: string) => (/^[\w@/.:-][\w@/.:=-]*$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
/** A string of JSON is also one of Python. */
const literal = (text: string) => JSON.stringify(text);
const open = (file: File) => `open(${literal(file.name)}, "rb")`;
const typeOf = (file: File) => file.type || "application/octet-stream";
const isStream = (mime: string) => isEvents(mime) || isLines(mime);
/** For curl, "-" is the standard input. */
const pathOf = (file: File) => (file.name === "-" ? "./-" : file.name);

export function toCurl(call: Call, { hasKey, responseType, jobsUrl }: Usage): string {
  if (!jobsUrl) return curlCommand(call, { hasKey, responseType });
  const curl = ["curl -sS", ...(hasKey ? [CURL_KEY] : [])].join(" ");
  const url = `${quote(jobsUrl)}$id`;
  return [
    `job=$(${curlCommand(call, { hasKey, responseType: "application/json" }, ["-sS"])})`,
    'echo "$job" >&2',
    String.raw`id=$(echo "$job" | sed -n 's/.*"id":"\([^"]*\)".*/\1/p')`,
    `while ${curl} ${url} |\n  grep -E '"(queued|running)"' >&2; do sleep 1; done`,
    `${curl} ${url}/result${isText(responseType) ? "" : ` --output ${fileName(responseType)}`}`,
  ].join("\n");
}

function curlCommand(
  { method, url, headers, body }: Call,
  { hasKey, responseType }: Usage,
  firstFlags: string[] = [],
): string {
  const flags = [
    ...firstFlags,
    ...(method === (body ? "POST" : "GET") ? [] : [`-X ${method}`]),
    ...(isStream(responseType) ? ["-N"] : []),
    ...(/[[\]{}]/.test(url) ? ["--globoff"] : []),
  ];
  const encoder = body && encoderOf(body);
  const lines = [
    ["curl", ...flags, quote(url)].join(" "),
    ...(hasKey ? [CURL_KEY] : []),
    ...headers.map(([name, value]) => `-H ${quote(`${name}: ${value}`)}`),
    ...(encoder ? ["--data-binary @-"] : body ? curlBody(body) : []),
    ...(isText(responseType) ? [] : [`--output ${fileName(responseType)}`]),
  ];
  return (encoder ? `python3 -c ${quote(encoder)} |\n` : "") + lines.join(" \\\n  ");
}

/** Returns a Python program that prints a body, if curl cannot encode it. */
function encoderOf(body: Body): string | undefined {
  if (body.kind === "msgpack")
    return `import msgpack, sys\nsys.stdout.buffer.write(msgpack.packb(${pythonValue(body)}))`;
  if (body.kind === "json" && filesIn(body.value).length)
    return `import base64, json\nprint(json.dumps(${pythonValue(body)}))`;
  return undefined;
}

function curlBody(body: Body): string[] {
  if (body.kind === "file") return [`--data-binary ${quote(`@${pathOf(body.file)}`)}`];
  if (body.kind !== "multipart") return [`--data-raw ${quote(body.kind === "text" ? body.text : write(body.value))}`];
  // With -F, a text that begins with @ or < would name a file.
  return body.parts.map(([name, value]) =>
    typeof value === "string"
      ? `--form-string ${quote(`${name}=${value}`)}`
      : `-F ${quote(`${name}=@"${pathOf(value).replace(/["\\]/g, "\\$&")}";type=${typeOf(value)}`)}`,
  );
}

export function toPython({ method, url, headers, body }: Call, { hasKey, responseType, jobsUrl }: Usage): string {
  const modules = {
    base64: body?.kind === "json" && filesIn(body.value).length > 0,
    os: hasKey,
    time: jobsUrl !== undefined,
    msgpack: body?.kind === "msgpack" || isMsgpack(responseType),
    requests: true,
  };
  const pairs = [
    ...(hasKey ? [PYTHON_KEY] : []),
    ...headers.map(([name, value]) => `${literal(name)}: ${literal(value)}`),
  ];
  const options = [
    literal(url),
    ...(pairs.length ? [`headers={${pairs.join(", ")}}`] : []),
    ...(body ? [pythonBody(body)] : []),
    ...(isStream(responseType) && !jobsUrl ? ["stream=True"] : []),
  ];
  return [
    ...Object.entries(modules).flatMap(([name, isUsed]) => (isUsed ? [`import ${name}`] : [])),
    "",
    `response = requests.${method.toLowerCase()}(${block(options)})`,
    "response.raise_for_status()",
    ...(jobsUrl ? pythonWait(jobsUrl, hasKey) : []),
    pythonResult(responseType),
  ].join("\n");
}

function pythonWait(jobsUrl: string, hasKey: boolean): string[] {
  const get = (url: string) => `requests.get(${url}${hasKey ? ", headers=headers" : ""})`;
  return [
    "",
    `job = ${literal(jobsUrl)} + response.json()["id"]`,
    ...(hasKey ? [`headers = {${PYTHON_KEY}}`] : []),
    `while ${get("job")}.json()["status"] in ("queued", "running"):`,
    `${INDENT}time.sleep(1)`,
    `response = ${get('job + "/result"')}`,
    "response.raise_for_status()",
  ];
}

function block(items: string[]): string {
  return `${items
    .map((item) => `\n${item},`)
    .join("")
    .replaceAll("\n", `\n${INDENT}`)}\n`;
}

function pythonBody(body: Body): string {
  switch (body.kind) {
    case "text":
      return `data=${literal(body.text)}.encode()`;
    case "file":
      return `data=${open(body.file)}`;
    case "json":
      return body.value === null ? 'data="null"' : `json=${pythonValue(body)}`;
    case "msgpack":
      return `data=msgpack.packb(${pythonValue(body)})`;
    case "multipart":
      return `files=[${block(body.parts.map(([name, value]) => `(${literal(name)}, (${pythonPart(value)}))`))}]`;
  }
}

function pythonPart(value: string | File): string {
  return typeof value === "string"
    ? `None, ${literal(value)}`
    : `${literal(value.name)}, ${open(value)}, ${literal(typeOf(value))}`;
}

function pythonValue({ kind, value }: { kind: string; value: unknown }): string {
  const content = (file: File) =>
    kind === "json" ? `base64.b64encode(${open(file)}.read()).decode()` : `${open(file)}.read()`;
  return write(
    value,
    (leaf) => (leaf instanceof File ? content(leaf) : (CONSTANTS.get(leaf) ?? jsonLeaf(leaf))),
    INDENT,
  );
}

function pythonResult(mime: string): string {
  if (isStream(mime)) return `for line in response.iter_lines(chunk_size=None):\n${INDENT}print(line.decode())`;
  if (isMsgpack(mime)) return "print(msgpack.unpackb(response.content, strict_map_key=False))";
  if (isText(mime)) return "print(response.content.decode())";
  return `with open(${literal(fileName(mime))}, "wb") as file:\n${INDENT}file.write(response.content)`;
}
