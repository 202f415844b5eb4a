// Publishes the current classifier as a model of the cluster.

import { $ } from "/static/dom.js";
import { classify } from "./inference.js";
import { notify, notifyError } from "./redraw.js";
import { promptText } from "./widgets.js";

const QUESTION =
  "Give this sorting a name. Then the command “dlc classify --model NAME FOLDER” sorts like " +
  "this page.";
const NAME_RULE = {
  pattern: "[A-Za-z0-9_][A-Za-z0-9._\\-]{0,62}",
  patternHint: "Letters without accents, digits, and . _ -",
};

async function publish({ name, replace }) {
  try {
    await classify({ name, replace });
    notify(
      `It is kept: dlc classify --model ${name} FOLDER. ` +
        "Add “--sort-into sorted” to copy the photographs into a folder for each name.",
    );
  } catch (error) {
    if (error.code === "model_exists") {
      const question = `The name ${name} is taken. Replace what has it?`;
      if (confirm(question)) await publish({ name, replace: true });
    } else if (["invalid_model_name", "conflict"].includes(error.code)) {
      notify(`The name ${name} cannot be used. Choose another one.`);
    } else {
      notifyError(error);
    }
  }
}

export function initPublish() {
  $("publish").onclick = async () => {
    const name = await promptText(QUESTION, NAME_RULE);
    if (name) await publish({ name, replace: false });
  };
}
