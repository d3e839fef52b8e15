/** The history screens. They are loaded together, on demand. */

export { HistoryPanel } from './history_panel'
export { TransferCard } from './transfer_card'
