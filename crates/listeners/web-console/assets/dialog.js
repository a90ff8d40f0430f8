// Modal dialogs. The browser traps the focus in them, closes them on Escape, and returns the focus.

import { announce, button, h, input, muted, reasonOf, row, stack, valuesOf } from "./ui.js";

/** @typedef {import("./ui.js").Child} Child */
/** @typedef {(values: Record<string, string>) => Promise<string>} Action Makes a change, and says what it did. */

/** @param {string} title @param {(close: () => void) => Child} content */
export function show(title, content) {
  const dialog = h("dialog", { "aria-label": title, onclose: () => dialog.remove() });
  dialog.append(stack(h("h2", {}, title), content(() => dialog.close())));
  document.body.append(dialog);
  dialog.showModal();
}

/** Asks for the fields and runs the action. If that fails, the dialog stays open and shows the reason.
 * @param {string} title @param {string} verb @param {Child[]} fields @param {Action} action */
export function ask(title, verb, fields, action) {
  show(title, (close) => {
    const failure = h("div", { role: "alert" });
    let isRunning = false;
    const onsubmit = async (/** @type {Event} */ event) => {
      event.preventDefault();
      if (isRunning) return;
      isRunning = true;
      submit.textContent = "Working…";
      try {
        announce(await action(valuesOf(form)));
        close();
        dispatchEvent(new Event("changed"));
      } catch (error) {
        failure.replaceChildren(h("p", { class: "notice bad" }, reasonOf(error)));
      }
      submit.textContent = verb;
      isRunning = false;
    };
    const submit = h("button", { class: "primary" }, verb);
    const form = h("form", { class: "stack", onsubmit }, ...fields, failure, row(submit, button(verb.startsWith("Cancel") ? "Back" : "Cancel", close)));
    return form;
  });
}

/** Like `ask`, for a change that loses data: it says what is lost, and the user must type the name.
 * @param {string} title @param {string} name @param {string} loss @param {Child[]} fields @param {Action} action */
export function askDestructive(title, name, loss, fields, action) {
  const typed = input(`Type ${name} to confirm`, "confirmation", { required: true });
  ask(title, title, [muted(loss, " This cannot be undone."), typed, ...fields], (values) => {
    if (values.confirmation !== name) throw new Error(`The name does not match ${name}.`);
    return action(values);
  });
}
