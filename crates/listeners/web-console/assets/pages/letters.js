// The dead letters that wait in a topic, and their replay.

import { server, typedTopic } from "../api.js";
import { ask } from "../dialog.js";
import { plural } from "../format.js";
import { MASK, hasMasks } from "../mask.js";
import { card, changeButton, changeColumn, empty, h, input, linkForm, muted, table, text, topicLink } from "../ui.js";
import { payloadsHidden } from "./messages.js";
import { previewColumns, steps } from "./search.js";

/** @typedef {import("../api.js").Json} Json */
/** @typedef {import("../api.js").Topic} Topic */

const MAX_SHOWN = 100;

/** The properties in which AMQP, Kafka Connect and Spring Kafka say why a message was given up. */
const REASONS = ["x-first-death-reason", "__connect.errors.exception.message", "kafka_dlt-exception-message"];

/** @param {import("../ui.js").View} view @param {Topic} topic @param {number} partitions */
export async function deadLetters(view, topic, partitions) {
  if (server.hidesPayloads) return payloadsHidden();
  const subscription = view.param("subscription");
  const list = await view.live(async () => {
    const letters = [];
    let last;
    for await (last of steps("GET", topic, partitions, "deadLetters", { subscription })) {
      if (letters.push(...last.messages) >= MAX_SHOWN || view.signal.aborted) break;
    }
    return card("Dead letters, oldest first", [
      letters.length > 0 && letters.every(({ origin }) => !origin) && muted("None of these messages has a usable origin, so this may not be a dead letter topic."),
      table([
        ...previewColumns(partitions),
        text("Goes back to", (one) => (one.origin ? [topicLink(one.origin), reasonFor(one)] : muted(one.problem))),
        ...changeColumn((one) => changeButton("Replay", () => replay(`Replay ${plural(one.batch, "message")} of entry ${one.id}`, one.topic, 0, { subscription, id: one.id }))),
      ], letters, empty("No dead letters wait here", "Open the topic or queue to which consumers send the messages that they give up on."), Infinity),
      muted(last.done < 1 && "More may follow. ", `A letter is listed until the subscription ${last.subscription} acknowledges it, which a replay does.`),
    ], letters.length > 0 && changeButton("Replay all", () => replay("Replay all dead letters", topic, partitions, { subscription })));
  }, Infinity);
  return [linkForm(view, "Show", {}, input("Backlog of subscription", "subscription", { value: subscription, placeholder: "default" })), list];
}

/** @param {Json} letter */
function reasonFor({ properties }) {
  const reason = REASONS.map((name) => properties[name]).find(Boolean) ?? (properties.REAL_SUBSCRIPTION && `given up by ${properties.REAL_SUBSCRIPTION}`);
  return reason && muted(hasMasks() ? MASK : reason.slice(0, 200));
}

/** @param {string} title @param {Topic} topic @param {number} partitions @param {Record<string, string>} query */
function replay(title, topic, partitions, query) {
  const progress = h("p", { "aria-live": "polite" });
  ask(title, "Replay", [
    muted("A copy is published where each letter came from, and every subscription of that topic gets it. Cancel stops a long replay."),
    input("Or publish to this topic", "to"),
    progress,
  ], async (values) => {
    const to = values.to && (await typedTopic(values.to, topic.namespace)).name;
    let [replayed, left, problem] = [0, 0, ""];
    for await (const step of steps("POST", topic, partitions, "deadLetters/replay", { ...query, to })) {
      [replayed, left, problem] = [replayed + step.replayed, left + step.left, problem || step.problem];
      progress.textContent = `${plural(replayed, "message")} replayed.`;
      if (!progress.isConnected) break;
    }
    if (!problem) return `${plural(replayed, "message")} replayed.`;
    dispatchEvent(new Event("changed"));
    throw new Error(`${plural(left, "message")} could not be replayed. The first is ${problem}.`);
  });
}
