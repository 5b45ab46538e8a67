/** Opens the task panel, and counts the project's tasks in progress. */
export function TaskToggle({ isOpen, onClick }: { isOpen: boolean; onClick: () => void }) {
  const project = useProject();
  const { data } = useQuery({
    queryKey: ['active-tasks', project],
    queryFn: async () => (await operationsPage(project)).items.filter(isActive).length,
    enabled: !!project,
    refetchInterval: ({ state }) => !isDenied(state.error) && (state.data ? 3000 : 15_000),
  });
  return (
    <Button className="task-toggle" variant="ghost" icon={ListChecks} aria-label="Tasks" aria-expanded={isOpen} onClick={onClick}>
      <span>Tasks</span>
      {!!data && <Badge tone="info" busy>{data}</Badge>}
    </Button>
  );
}
