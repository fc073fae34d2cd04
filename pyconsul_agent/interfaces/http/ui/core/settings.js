/** What the agent's configuration tells the page. */

/** @type {{ dashboards?: Record<string, string>, isEnrolled?: boolean, savesBackups?: boolean,
 *   primaryDatacenter?: string }} */
export const settings = JSON.parse(document.documentElement.dataset.settings || "{}");
