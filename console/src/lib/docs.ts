/** The address of a page of the documentation, such as `guides/backups#restoring`. */
export const docsUrl = (page: string) => `${import.meta.env.BASE_URL}docs/${page}`;
