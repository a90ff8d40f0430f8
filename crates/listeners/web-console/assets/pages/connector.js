// Creates a source or a sink from one of the built-in connectors.

import { get, getIfAvailable, namespacePath, request, segment, typedTopic } from "../api.js";
import { ask } from "../dialog.js";
import { announce, checkbox, h, input, muted, reasonOf, select, stack, textArea } from "../ui.js";

/** @typedef {import("../api.js").Json} Json */

/** @param {string} noun `source` or `sink`. @param {string} namespace */
export async function createConnector(noun, namespace) {
  const builtins = `/admin/v3/${noun}s/builtin${noun}s`;
  /** @type {Json[] | void} */
  const types = await get(builtins).catch((error) => announce(reasonOf(error)));
  if (!types) return;
  if (types.length === 0) return announce(`This broker has no built-in ${noun}s. Install hulse-io beside hulse.`);

  const choice = select("Connector", "type", types[0].name, Object.fromEntries(types.map(({ name }) => [name, name])));
  const [chosen, help] = [/** @type {HTMLSelectElement} */ (choice.querySelector("select")), stack()];
  const explain = async () => {
    const type = types[chosen.selectedIndex];
    const keys = await getIfAvailable(`${builtins}/${segment(type.name)}/configdefinition`).catch(() => null);
    if (chosen.value === type.name) help.replaceChildren(muted(type.description), keysOf(keys ?? []));
  };
  chosen.onchange = explain;
  await explain();

  ask(`Create a ${noun} in ${namespace}`, "Create", [
    input("Name", "name", { required: true }),
    choice,
    help,
    textArea("Settings, as JSON", "settings", 5, '{"key": "value"}'),
    input(noun === "sink" ? "Input topics, separated by commas" : "Output topic", "topics", { required: true }),
    noun === "sink" && checkbox("Start at the oldest stored message", "earliest"),
    input("Instances", "parallelism", { type: "number", min: 1, value: 1, required: true }),
  ], async (values) => {
    const names = noun === "sink" ? values.topics.split(",") : [values.topics];
    const topics = await Promise.all(names.map((one) => one.trim()).filter(Boolean).map(async (one) => (await typedTopic(one, namespace)).name));
    const flow = noun === "sink" ? { inputs: topics, sourceSubscriptionPosition: "earliest" in values ? "Earliest" : "Latest" } : { topicName: topics[0] };
    const config = JSON.stringify({ archive: `builtin://${values.type}`, parallelism: Number(values.parallelism), ...flow });
    const form = new FormData();
    // The settings are sent as they were typed, because parsing would round large integers.
    form.set(`${noun}Config`, `{"configs":${checked(values.settings)},${config.slice(1)}`);
    await request("POST", `/admin/v3/${noun}s/${namespacePath(namespace)}/${segment(values.name)}`, form);
    return `${values.name} is created.`;
  });
}

/** Returns the text if it is one JSON object. @param {string} settings */
function checked(settings) {
  if (!settings.trim()) return "{}";
  try {
    if (JSON.parse(settings) && settings.trim().startsWith("{")) return settings;
  } catch (error) {
    throw new Error(`The settings are not JSON: ${reasonOf(error)}`, { cause: error });
  }
  throw new Error('The settings must be an object, such as {"key": "value"}.');
}

/** The keys of a connector, the required ones first. @param {Json[]} keys */
function keysOf(keys) {
  if (keys.length === 0) return "";
  const isRequired = (/** @type {Json} */ key) => String(key.attributes?.required) === "true";
  const required = keys.filter(isRequired);
  const explained = (/** @type {Json} */ { fieldName, attributes }) =>
    h("div", {}, h("code", {}, fieldName), muted(attributes?.help, attributes?.defaultValue && ` Default: ${attributes.defaultValue}`));
  return h("details", {},
    h("summary", {}, "Its settings", required.length > 0 && `; required: ${required.map((key) => key.fieldName).join(", ")}`),
    stack([...required, ...keys.filter((key) => !isRequired(key))].map(explained)));
}
