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

/**
 * Returns the form of a draft. A restored edit is announced above the fields, because Enter saves a form whose end is
 * out of sight.
 * @param {Draft} draft @param {Record<string, any>} attributes @param {import("../core/view.js").Child[]} children
 */
export function draftForm(draft, attributes, ...children) {
  return h("form", { class: "form", ...attributes }, restoredNote(draft), children);
}

/** Shows the draft's conflict, or the error of its last save. @param {Draft} draft */
export function draftStatus(draft) {
  if (!draft.hasConflict)
    return draft.problem !== "" && h("p", { class: "problem", role: "alert", key: "error" }, draft.problem);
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

/** The restored edits whose note has been scrolled to. @type {WeakSet<object>} */
const revealed = new WeakSet();

/** Back restores the page's scroll position, which may be far below the note. @param {Draft} draft */
function revealOnce({ restored, name }) {
  if (!restored || revealed.has(restored)) return;
  revealed.add(restored);
  requestAnimationFrame(() => document.getElementById(`restored-${name}`)?.scrollIntoView({ block: "nearest" }));
}

/** It does not follow later edits, which would move the fields below it during a click. @param {Draft} draft */
function restoredNote(draft) {
  if (!draft.restored || !draft.isEdited) return null;
  revealOnce(draft);
  return h(
    "div",
    { id: `restored-${draft.name}`, class: "restored", role: "status", key: "restored" },
    h(
      "div",
      { class: "actions" },
      h("b", null, "This form has unsaved changes from your last visit."),
      h("button", { type: "button", onclick: () => draft.discard() }, "Discard them"),
    ),
    restoredChanges(draft.restored),
  );
}

/** The views of restored edits. @type {WeakMap<object, import("../core/view.js").Child>} */
const changeViews = new WeakMap();

/** Each key press redraws the form, and comparing a long text is slow. @param {{ base: any, value: any }} restored */
function restoredChanges(restored) {
  if (!changeViews.has(restored)) {
    const { base, value } = restored;
    const title = "Unless you undo them, they are saved with your next edit:";
    changeViews.set(restored, !isEqual(base, value) && changeView(title, base, value));
  }
  return changeViews.get(restored);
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
