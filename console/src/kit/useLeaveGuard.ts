/** Asks `question` before a link, Back or closing the tab, whenever `wouldLose.current` is set. */
export function useLeaveGuard(wouldLose: RefObject<boolean>, question: string): void {
  const { history } = useRouter();
  useEffect(() => history.block({ blockerFn: () => wouldLose.current && !confirm(question), enableBeforeUnload: () => wouldLose.current }), [history, wouldLose, question]);
}
