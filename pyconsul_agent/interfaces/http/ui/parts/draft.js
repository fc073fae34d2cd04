/** What every editor does with its draft: saves it, and shows why it was not saved. */

import { h } from "../core/view.js";
import { differingFields, differingTexts, isEqual, merged } from "../model/content.js";
import { jsonProblem } from "../model/value.js";
import { diffView } from "./diff.js";
import { notice } from "./notice.js";

/** @typedef {import("../model/draft.js").Draft} Draft */

/** Saves a draft and reports the result. Resolves to whether nothing is left to save. @param {Draft} draft */
export async function saveDraft(draft, done = "Stored") {
  if (!draft.isNew && isEqual(draft.base, draft.value)) {
    draft.discard();
    notice("There are no changes to save");
    return true;
  }
  const isSaved = await draft.save();
  if (isSaved) notice(done);
  else if (draft.hasConflict) reportConflict();
  else scrollToStatus();
  return isSaved;
}

/** Says that a save was refused because of a conflict. */
export function reportConflict() {
  notice("Nothing was saved", { isBad: true });
  scrollToStatus();
}

/** A long form can be saved from the keyboard while its status is out of sight. */
function scrollToStatus() {
  requestAnimationFrame(() => document.querySelector("form > [role=alert]")?.scrollIntoView({ block: "center" }));
}

/** Returns the listeners of a draft's form. @param {Draft} draft @param {() => unknown} [save] */
export function formEvents(draft, save = () => saveDraft(draft)) {
  return {
    onsubmit(/** @type {Event} */ event) {
      event.preventDefault();
      save();
    },
    // Some text fields report their value only when they are left, but the edit begins with the first letter.
    oninput(/** @type {any} */ event) {
      if (event.target.type === "text" && !draft.isEdited) draft.set({});
    },
  };
}

/** Shows the draft's conflict, the error of its last save, or that it was restored. @param {Draft} draft */
export function draftStatus(draft) {
  if (!draft.hasConflict) {
    if (draft.problem) return h("p", { class: "problem", role: "alert", key: "error" }, draft.problem);
    return draft.isRestored && draft.isEdited && restoredNote(draft);
  }
  const { base, value, theirs, text } = draft;
  const isInvalid = text !== undefined && jsonProblem(text) !== null;
  return h(
    "div",
    { class: "conflict", role: "alert", key: "conflict" },
    h(
      "p",
      null,
      h("b", null, `This ${draft.editor.noun} was ${theirs ? "changed" : "deleted"} while you were editing.`),
      " Your changes are still in the form, and are not saved.",
    ),
    theirs && changeView("Their change:", base, theirs),
    theirs && changeView("If you keep your changes and save:", theirs, merged(base, value, theirs)),
    h(
      "div",
      { class: "actions" },
      h("button", { type: "button", onclick: () => draft.discard() }, theirs ? "Take theirs" : "Discard my changes"),
      theirs && h("button", { type: "button", disabled: isInvalid, onclick: () => draft.rebase() }, "Keep my changes"),
    ),
  );
}

/** @param {Draft} draft */
function restoredNote(draft) {
  return h(
    "p",
    { class: "soft", role: "status", key: "restored" },
    "This form has unsaved changes from your last visit. ",
    h("button", { type: "button", onclick: () => draft.discard() }, "Discard them"),
  );
}

/**
 * Shows each text of several lines with its own line numbers, and the other fields without any.
 * @param {string} title @param {any} before @param {any} after
 */
function changeView(title, before, after) {
  const texts = differingTexts(before, after);
  const fieldsBefore = differingFields(before, after);
  const fieldsAfter = differingFields(after, before);
  const hasOnlyTexts = texts.length > 0 && fieldsBefore === fieldsAfter;
  return [
    h("p", null, title),
    !hasOnlyTexts && diffView(fieldsBefore, fieldsAfter, { isNumbered: false }),
    texts.map((name) => diffView(before[name] ?? "", after[name] ?? "", { name })),
  ];
}
